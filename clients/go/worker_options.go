// A worker's options, their bounds, and the values that follow from them.

package mnc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

const minWindow, maxWindow = 1000, 10_000

var (
	workerName          = regexp.MustCompile(`^[\w-]{1,200}$`)
	errIncompleteWorker = errors.New("a worker needs JetStream, a collection and a handler")
)

type batchHandler func(context.Context, []Change) error

// workerOptions is a valid Worker with all defaults filled in. It never changes.
type workerOptions struct {
	Worker
	handler   batchHandler
	selection *selection
}

func newWorkerOptions(w Worker, handler batchHandler) (_ *workerOptions, err error) {
	w.RetryDelay, w.AckWait = cmp.Or(w.RetryDelay, time.Second), cmp.Or(w.AckWait, 30*time.Second)
	w.Concurrency, w.BatchSize = cmp.Or(w.Concurrency, 1), cmp.Or(w.BatchSize, 1)
	w.BatchWait, w.State = cmp.Or(w.BatchWait, 100*time.Millisecond), cmp.Or(w.State, new(WorkerState))
	if len(w.Collections) == 0 {
		w.Collection, w.Collections = "", []string{w.Collection}
	}
	o := &workerOptions{Worker: w, handler: handler}
	o.Window = cmp.Or(o.Window, o.defaultWindow())
	if err := o.validate(); err != nil {
		return nil, err
	}
	o.selection, err = newSelection(o.Collections, o.Operations)
	return o, err
}

func (o *workerOptions) validate() error {
	isNegative := min(o.RetryDelay, o.BatchWait, o.Timeout) < 0 || min(o.MaxAttempts, o.Concurrency, o.BatchSize, o.Window) < 0
	switch {
	case !streamName.MatchString(o.Stream):
		return fmt.Errorf("%w: %q", jetstream.ErrInvalidStreamName, o.Stream)
	case o.JetStream == nil || slices.Contains(o.Collections, "") || o.handler == nil:
		return errIncompleteWorker
	case o.Collection != "":
		return errors.New("Collection and Collections exclude each other")
	case !workerName.MatchString(o.Name):
		return fmt.Errorf("%q is not a worker's name: use letters, digits, - and _", o.Name)
	case o.FromNow && o.StartSequence != 0:
		return errors.New("FromNow and StartSequence exclude each other")
	case o.AckWait < time.Second || isNegative:
		return errors.New("AckWait must be at least a second, and no number negative")
	case o.Window < o.changesAtOnce():
		return fmt.Errorf("Window is %d, but the handlers take %d changes at once: raise it, or lower "+
			"Concurrency or BatchSize", o.Window, o.changesAtOnce())
	}
	return nil
}

func (o *workerOptions) changesAtOnce() int { return o.Concurrency * o.BatchSize }

func (o *workerOptions) defaultWindow() int {
	if o.changesAtOnce() == 1 {
		return 1
	}
	return max(min(4*o.changesAtOnce(), maxWindow), minWindow, o.changesAtOnce())
}
