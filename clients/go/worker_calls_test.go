package mnc

import (
	"context"
	"encoding/json"
	"errors"
	"reflect"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/nats-io/nats.go"
)

func TestCallThatExceedsItsTimeoutIsAnOrdinaryFailure(t *testing.T) {
	for wanted, result := range map[string]error{
		"it has returned nil after its deadline": nil,
		"no retry can help the change":           new(PermanentError),
		"the destination has a rate limit":       new(RateLimitError),
		"the error is a nil *mnc.appError":       (*appError)(nil),
	} {
		synctest.Test(t, func(t *testing.T) {
			failed := callWithin(t.Context(), time.Minute, func(ctx context.Context) error {
				<-ctx.Done()
				return result
			})
			if failed == nil || failed.cause != (cause{}) || !strings.Contains(failed.text, "timeout of 60 s: "+wanted) {
				t.Errorf("%+v instead of %q", failed, wanted)
			}
		})
	}
}

func TestCallJustWithinItsTimeoutSucceeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failed := callWithin(t.Context(), time.Minute, func(context.Context) error {
			time.Sleep(time.Minute - time.Nanosecond)
			return nil
		})
		if failed != nil {
			t.Error(failed.text)
		}
	})
}

func TestTimeoutAwaitsAHandlerThatCleansUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errOwn := errors.New("rolled back")
		err := callWithin(t.Context(), time.Minute, func(ctx context.Context) error {
			<-ctx.Done()
			time.Sleep(500 * time.Millisecond)
			return errOwn
		}).err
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

func TestEditsOfACopyLeaveTheOriginal(t *testing.T) {
	decodeUpdate := func() (Change, *message) {
		m := &message{metadata: &nats.MsgMetadata{}, reply: &nats.Msg{
			Subject: "cs.users.update.h:1",
			Header:  nats.Header{"Mnc-Id": {"h:1"}, "Nats-Msg-Id": {"first"}},
			Data: []byte(`{"operationType":"update","documentKey":{"_id":{"a":1}},"fullDocument":{"b":2},` +
				`"fullDocumentBeforeChange":{"c":3},"updateDescription":{"updatedFields":{"b":2},"removedFields":["c"]}}`),
		}}
		return decodeEvent(m, m.Data()), m
	}
	original, m := decodeUpdate()
	own := deepCopy(original, m)
	for _, data := range [][]byte{
		own.Payload, own.Document, own.PreviousDocument, own.UpdatedFields["b"], own.ID.(json.RawMessage), own.Message.Data(),
	} {
		data[0] = '!'
	}
	own.RemovedFields[0], own.Message.Headers()["Nats-Msg-Id"][0] = "other", "other"
	clear(own.UpdatedFields)
	clear(own.Message.Headers())
	if unedited, _ := decodeUpdate(); !reflect.DeepEqual(original, unedited) {
		t.Errorf("the original has become %+v", original)
	}
}

func TestPlainDocumentIsDetachedFromItsMessage(t *testing.T) {
	m := &message{metadata: &nats.MsgMetadata{}, reply: &nats.Msg{
		Header: nats.Header{"Mnc-Id": {"1"}, "ce-type": {"mongodb.insert"}}, Data: []byte(`{"_id":1}`),
	}}
	detached(decodeEvent(m, m.Data()), m).Document[7] = '2'
	if string(m.Data()) != `{"_id":1}` {
		t.Errorf("a retry would get %s", m.Data())
	}
}
