package mnc

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func TestTimeoutAwaitsAHandlerThatCleansUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errOwn := errors.New("rolled back")
		err := callWithin(t.Context(), time.Minute, func(ctx context.Context) error {
			<-ctx.Done()
			time.Sleep(500 * time.Millisecond)
			return errOwn
		})
		if !errors.Is(err, errOwn) || !errors.Is(err, context.DeadlineExceeded) || !strings.HasSuffix(err.Error(), "60 s: rolled back") {
			t.Error(err)
		}
	})
}

func TestHandlerThatEndsItsGoroutineHasFailed(t *testing.T) {
	if callWithin(t.Context(), 0, func(context.Context) error { runtime.Goexit(); return nil }) == nil {
		t.Error("the change would be acknowledged")
	}
}

func TestInvalidOptionsFailTheState(t *testing.T) {
	for problem, w := range map[string]Worker{
		"needs RunBatches":   {Collection: "a", BatchSize: 2},
		"exclude each other": {Collection: "a", Collections: []string{"b"}},
		"a collection":       {},
		"only excludes":      {Collections: []string{"!a"}},
		"negative":           {Collection: "a", Concurrency: -1},
		"Window is 2":        {Collection: "a", Concurrency: 3, Window: 2},
	} {
		w.JetStream, w.Stream, w.Name, w.State = struct{ jetstream.JetStream }{}, "cs", "mailer", new(WorkerState)
		err := w.Run(t.Context(), func(context.Context, Change) error { return nil })
		if err == nil || !strings.Contains(err.Error(), problem) || w.State.Err() != err || w.State.Phase() != WorkerFailed {
			t.Errorf("%v in the phase %s instead of %q", err, w.State.Phase(), problem)
		}
	}
}

// The conformance tests rarely hit the moments at which these rules matter.
func TestWindowKeepsTheOrder(t *testing.T) {
	now, w := time.Now(), newWindow(30*time.Second, true)
	deliver := func(consumerSeq uint64, seq int64, key string) *entry {
		metadata := &nats.MsgMetadata{NumDelivered: 2, Sequence: nats.SequencePair{Consumer: consumerSeq}}
		reply := &nats.Msg{Header: nats.Header{"Nats-Pin-Id": {"pin"}}}
		e := &entry{message: &message{reply, metadata, seq}, key: key, batchLimit: 10}
		w.receive(e, now)
		return e
	}
	expect := func(when string, found []*entry, wanted ...*entry) {
		if !slices.Equal(found, wanted) {
			t.Fatalf("%s: %v instead of %v", when, found, wanted)
		}
	}
	second, other := deliver(5, 2, "a"), deliver(6, 3, "b")
	w.confirm(6, 1, now, now)
	expect("while a message is elsewhere", w.nextBatch(now))
	first := deliver(7, 1, "a")
	w.confirm(7, 0, now, now)
	expect("once the window is complete", w.nextBatch(now), first, second, other)
	expect("after the lease", w.nextBatch(now.Add(16*time.Second)))
	first.state = entryDone
	expect("before the acknowledgement is confirmed", w.nextBatch(now), other)
	second.state = entryDone
	expect("with two handled changes of a document", w.nextAcknowledgements(now), first)
	expect("acknowledging after the lease", w.nextAcknowledgements(now.Add(16*time.Second)))
	deliver(9, 5, "c")
	expect("after a delivery has gone elsewhere", w.nextBatch(now))
}
