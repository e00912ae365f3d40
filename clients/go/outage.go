// The retry policy: which errors are transient, how long to wait for a reply, and how long to pause
// between attempts.

package mnc

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// The timeout of each attempt at a request, measured from the last message received. The first
// attempts detect a failed server quickly, and later ones allow for a slow link.
var timeouts = []time.Duration{4 * time.Second, 4 * time.Second, 8 * time.Second, 16 * time.Second, 32 * time.Second}

// A ping may take this much longer than a request, because its answer waits behind other data.
const pingMargin = 10 * time.Second

var (
	// A missing account or stream, and JetStream being disabled.
	missingCodes = []jetstream.ErrorCode{10035, 10039, 10059, 10076}
	// The errors with status 503 that no waiting fixes.
	unsupportedCodes = []jetstream.ErrorCode{10010, 10036}
	transientCodes   = []jetstream.ErrorCode{
		10118, 10119, 10194, 10195, // the stream or the consumer is offline
		10007, 10009, 10041, 10124, 10202, 10226, // the cluster is changing
		10012, 10014, 10049, 10051, 10096, 10104, // a server is still setting up the stream
		10002, 10026, 10028, 10047, // a limit is reached
	}
)

// classify says whether waiting can fix an error of JetStream. clients/vectors.json has examples.
func classify(status int, code jetstream.ErrorCode) string {
	isBusy := (status == 429 || status == 503) && !slices.Contains(unsupportedCodes, code)
	switch {
	case slices.Contains(missingCodes, code):
		return "missing"
	case isBusy || slices.Contains(transientCodes, code):
		return "transient"
	}
	return "permanent"
}

// An attempt does a bounded amount of work, and returns errAgain if it has to be repeated.
type attempt[T any] func(context.Context) (T, error)

// withBackoff turns the errors that waiting can fix into a pause and errAgain.
func withBackoff[T any](a *api, work attempt[T]) attempt[T] {
	return func(ctx context.Context) (T, error) {
		result, err := work(ctx)
		if err == nil || err == errAgain {
			return result, err
		}
		return result, cmp.Or(a.backOff(ctx, err), errAgain)
	}
}

// backOff releases all consumers, and pauses before the next attempt. It returns an error if waiting
// can't fix err.
func (a *api) backOff(ctx context.Context, err error) error {
	a.releaseAll()
	canPass := errors.As(err, new(unavailable))
	if answer, isAnswer := err.(*jetstream.APIError); isAnswer {
		kind := classify(answer.Code, answer.ErrorCode)
		canPass = kind == "transient" || (kind == "missing" && a.isStreamKnown)
		if !canPass && answer.ErrorCode == jetstream.JSErrCodeStreamNotFound {
			err = jetstream.ErrStreamNotFound
		}
	}
	if !canPass {
		return err
	}
	if errors.Is(err, errSilence) {
		replaceDeadConnection(ctx, a.js.Conn(), pingMargin+a.timeout())
		a.silences++
	}
	if a.failures++; a.failures%30 == 5 {
		warnf("waiting for the stream %s: %v", a.stream, err)
	}
	pause := min(time.Second, time.Duration(a.failures*a.failures)*50*time.Millisecond)
	return sleep(ctx, pause)
}

func (a *api) timeout() time.Duration { return timeouts[min(a.silences, len(timeouts)-1)] }

// isCutOff says whether the outage is more than a leader election or a quick reconnect.
func (a *api) isCutOff() bool { return a.failures >= 5 || a.silences >= 2 }

func (a *api) endOutage() { a.failures, a.silences = 0, 0 }

// reconnecting lets only one of the goroutines that share a dead connection replace it.
var reconnecting sync.Mutex

// replaceDeadConnection reconnects if the server ignores a ping too. The connection is the application's.
func replaceDeadConnection(ctx context.Context, conn *nats.Conn, timeout time.Duration) {
	if !conn.IsConnected() || !conn.Opts.AllowReconnect || conn.Opts.MaxReconnect == 0 {
		return
	}
	before := conn.Stats()
	ping, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if conn.FlushWithContext(ping) != context.DeadlineExceeded || ctx.Err() != nil {
		return
	}
	reconnecting.Lock()
	defer reconnecting.Unlock()
	isConnected, now := conn.IsConnected(), conn.Stats()
	if isConnected && now.Reconnects == before.Reconnects && now.InMsgs == before.InMsgs {
		warnf("NATS hasn't answered a ping for %.0f s: reconnecting", timeout.Seconds())
		_ = conn.ForceReconnect() // the next request reports a closed connection
	}
}

// persist repeats work for as long as NATS is unavailable.
func persist(ctx context.Context, a *api, work func(context.Context) error) error {
	attempt := withBackoff(a, func(ctx context.Context) (any, error) { return nil, work(ctx) })
	for {
		if _, err := attempt(ctx); err != errAgain {
			a.endOutage()
			return err
		}
	}
}

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(duration):
		return nil
	}
}
