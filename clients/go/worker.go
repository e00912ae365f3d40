// Workers, which share changes among the replicas of a service.
//
// The files worker_*.go are a port of the Python client's workers, and have the same parts.
// docs/dev/worker-design.md has the theory, and worker_replica.go the rule for locking.

package mnc

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// Worker handles each change of its collections at least once, on one of the replicas that use its Name.
// FromNow, StartSequence and AckWait only apply when the Name is first used.
type Worker struct {
	JetStream jetstream.JetStream
	Stream    string
	// Collection is named as in MONGO_WATCH_COLLECTIONS: users, crm.users, or a glob.
	Collection string
	// Name names the durable consumers.
	Name string
	// FromNow skips the changes that the stream already has.
	FromNow bool
	// StartSequence skips the changes before this stream sequence number.
	StartSequence uint64
	// RetryDelay is the first backoff, by default a second. It doubles up to six times.
	RetryDelay time.Duration
	// MaxAttempts limits the attempts at a change, on all replicas together; 0 is unlimited. A failed
	// batch and a graceful handover are not attempts. After the last attempt, Run returns the
	// handler's error, and the change stays.
	MaxAttempts int
	// OnGiveUp is called after MaxAttempts or a [PermanentError] instead. If it returns nil, the change is skipped.
	OnGiveUp func(context.Context, Change, error) error
	// AcceptUnreadable passes Unreadable changes to the handler, instead of counting them as failures.
	AcceptUnreadable bool
	// AckWait says when a crashed replica's changes come again, by default after 30 seconds.
	AckWait time.Duration

	// Collections replaces Collection with several names, globs and exclusions, such as "!test.*".
	Collections []string
	// Operations selects operations, such as insert. The others are skipped. The default is all.
	Operations []string
	// Concurrency says how many handlers run at once, for different documents. The default of 1
	// keeps the order of the whole collection or partition.
	Concurrency int
	// BatchSize is the largest number of changes that RunBatches passes to its handler.
	BatchSize int
	// BatchWait says how long a change may wait for its batch to fill, by default 100 ms.
	BatchWait time.Duration
	// Window says how many unhandled changes the replica holds of each partition. The default
	// follows from Concurrency and BatchSize.
	Window int
	// Timeout is the deadline of the handler's context; 0 is unlimited. A call that exceeds it has failed,
	// even if it returns nil. A handler that is still running a second later is abandoned, and may
	// finish after later changes.
	Timeout time.Duration
	// WaitForStream waits for a missing stream instead of failing.
	WaitForStream bool
	// OnLost is called with an ErrChangesLost when the worker has missed changes, which is also
	// logged. If it returns an error, the worker ends.
	OnLost func(context.Context, error) error
	// State, unless nil, is kept up to date for a readiness probe.
	State *WorkerState
	// OrderBy returns a key for a document's change, such as an order's id, or "" for none. Changes
	// with the same key stay in order despite Concurrency. After an error or a panic, the change fails.
	OrderBy func(Change) (string, error)
}

// Run calls handler for each change: in order for each document, and from several goroutines with
// Concurrency or partitions. A change is acknowledged when handler returns nil, and retried with
// backoff after an error or a panic. A [PermanentError] makes an attempt the last one, and a
// [RateLimitError] pauses the replica without using an attempt. Each call gets its own copy of the
// change, and a context with the values of ctx.
//
// Once ctx is done, the running handlers finish and are acknowledged, and Run returns nil; their
// context isn't cancelled. The error, which is also logged, may be ErrChangesLost or
// ErrPermissionDenied, or report an invalid option, a name that is taken, a missing stream or a
// server that is too old. Run waits while NATS is unavailable.
func (w Worker) Run(ctx context.Context, handler func(context.Context, Change) error) error {
	if w.BatchSize != 0 {
		return w.end(errors.New("BatchSize needs RunBatches instead of Run"))
	}
	if handler == nil {
		return w.end(errIncompleteWorker)
	}
	return w.end(w.run(ctx, func(ctx context.Context, changes []Change) error { return handler(ctx, changes[0]) }))
}

// RunBatches works like [Worker.Run], but passes up to BatchSize changes at once. Apply them in order,
// because a batch can have several changes of one document. A failed batch is halved until the
// failing change is alone.
func (w Worker) RunBatches(ctx context.Context, handler func(context.Context, []Change) error) error {
	if w.BatchSize == 0 {
		return w.end(errors.New("RunBatches needs a BatchSize"))
	}
	return w.end(w.run(ctx, handler))
}

func (w Worker) run(ctx context.Context, handler batchHandler) error {
	options, err := newWorkerOptions(w, handler)
	if err != nil {
		return err
	}
	options.State.enter(WorkerStarting, nil)
	for g := newGroup(options); ; g = g.successor() {
		r := runReplica(ctx, g)
		if r.err != nil || ctx.Err() != nil || !r.isRejoining.Load() {
			return r.err
		}
	}
}

// end logs an error, because `go worker.Run(…)` would discard it.
func (w Worker) end(err error) error {
	phase, remedy := WorkerStopped, ""
	if err == jetstream.ErrStreamNotFound { // not wrapped, because callers may compare with ==
		remedy = ": start mnc to create " + w.Stream + ", or set WaitForStream"
	}
	if err != nil {
		phase = WorkerFailed
		logErrorf("the worker %s has ended: %s%s", w.Name, toFailure(err).text, remedy)
	}
	cmp.Or(w.State, new(WorkerState)).enter(phase, err)
	return err
}
