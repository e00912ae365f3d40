// Runs one replica of a worker, and shares its concurrency among the partitions.
//
// One mutex guards the policy, the scheduler, the report and all partitions, with their windows, attempts,
// standbys and progress. The methods of these types expect it to be held. They release it only inside
// unlocked, which surrounds every request, pause and call of the user's code.
// So whatever was checked before unlocked may be outdated after it.

package mnc

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// replica lasts until Run returns or rejoins. The first error stops all of its partitions gracefully.
type replica struct {
	options  *workerOptions
	group    *group
	losses   *lossWatch
	ordering *ordering
	running  context.Context // done once the shutdown has begun
	lasting  context.Context // never done, because handlers and acknowledgements outlast that moment
	stop     context.CancelFunc
	failed   sync.Once
	err      error
	// Whether another replica is to continue once this one has stopped.
	isRejoining atomic.Bool

	scheduleAlarm, lossAlarm alarm
	scheduleTimer            *time.Timer // rings scheduleAlarm when a call that was held back is due
	calls                    sync.WaitGroup

	mu             sync.Mutex
	partitions     []*partition // the slice itself never changes
	windows        []*window    // those of the partitions
	policy         *policy
	scheduler      *scheduler
	report         *report
	sharing        *sharing
	longestSuccess time.Duration

	rateLimitLoggedUntil time.Time // the end of the last pause that was logged
}

func runReplica(ctx context.Context, g *group) *replica {
	options := g.options
	r := &replica{
		options: options, group: g, lasting: context.WithoutCancel(ctx),
		scheduleAlarm: newAlarm(), lossAlarm: newAlarm(), policy: newPolicy(options.RetryDelay, options.MaxAttempts),
	}
	r.losses = &lossWatch{replica: r, reported: map[string]int64{}}
	r.ordering, r.sharing = &ordering{options: options}, &sharing{replica: r}
	r.running, r.stop = context.WithCancel(ctx)
	defer r.stop()
	if r.guard(r.join()); !r.isStopping() {
		r.serve()
	}
	for _, p := range r.partitions {
		g.lastLook.extend(p.state.now)
		g.lastLook.extend(time.Unix(0, p.progress.lastNs))
	}
	return r
}

func (r *replica) join() error {
	if err := r.group.findStream(r.running); err != nil {
		return err
	}
	// The service may have to be ready before it can write the collection's first document.
	r.options.State.enter(WorkerRunning, nil)
	states, err := r.group.join(r.running)
	for number, state := range states {
		p := newPartition(r, number, state, newProgress(state, states, r.group.preexistingSeq))
		r.partitions, r.windows = append(r.partitions, p), append(r.windows, p.window)
	}
	concurrency := r.options.Concurrency
	if concurrency == 1 {
		concurrency = len(states)
	}
	r.scheduler = &scheduler{policy: r.policy, concurrency: concurrency, batchWait: r.options.BatchWait, ackWait: r.group.ackWait}
	r.report = newReport(r.group.ackWait, r.options.BatchWait+r.options.Timeout)
	if err == nil && r.group.streamLoss != "" { // only now, so that a start after OnLost finds consumers
		return r.losses.report(r.group.streamLoss)
	}
	return err
}

// serve schedules calls until all goroutines have ended.
func (r *replica) serve() {
	r.scheduleTimer = time.AfterFunc(0, r.scheduleAlarm.ring)
	defer r.scheduleTimer.Stop()
	var jobs sync.WaitGroup
	for _, p := range r.partitions {
		jobs.Go(func() { r.locked(p.run) })
	}
	jobs.Go(func() { r.guard(r.group.watch(r.running)) })
	jobs.Go(func() { r.guard(r.losses.run(r.running)) })
	jobs.Go(func() { r.locked(r.keepReporting) })
	context.AfterFunc(r.running, r.wakeAll)
	finished := make(chan struct{})
	go func() {
		jobs.Wait()
		close(finished)
	}()
	for {
		select {
		case <-r.scheduleAlarm:
			r.locked(r.schedule)
		case <-finished:
			r.calls.Wait()
			return
		}
	}
}

func (r *replica) locked(action func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	action()
}

// unlocked releases the mutex for an action that waits, and that uses nothing which the mutex guards.
func (r *replica) unlocked(action func()) {
	r.mu.Unlock()
	defer r.mu.Lock()
	action()
}

// pause releases the mutex for a while. It returns false as soon as the shutdown has begun.
func (r *replica) pause(duration time.Duration) (isOver bool) {
	r.unlocked(func() { isOver = sleep(r.running, duration) == nil })
	return isOver
}

func (r *replica) isStopping() bool { return r.running.Err() != nil }

// guard fails for any error but that of the shutdown.
func (r *replica) guard(err error) {
	if err != nil && err != r.running.Err() {
		r.fail(err)
	}
}

func (r *replica) fail(err error) {
	if err == errReplaced {
		r.isRejoining.Store(true)
	} else {
		r.failed.Do(func() { r.err = err })
	}
	r.stop()
}

// rejoin hands the changes over as at a shutdown, and then joins the worker again.
func (r *replica) rejoin() {
	r.isRejoining.Store(true)
	r.stop()
}

func (r *replica) wakeAll() {
	for _, p := range r.partitions {
		p.wake()
	}
}

func (r *replica) updatePhase() {
	phase := WorkerRunning
	if slices.ContainsFunc(r.partitions, func(p *partition) bool { return p.isCutOff }) {
		phase = WorkerDisconnected
	}
	r.options.State.enter(phase, nil)
}

// schedule starts the calls that are due.
func (r *replica) schedule() {
	var windows []*window
	for _, p := range r.partitions {
		if len(p.progress.suspectedLosses) > 0 {
			r.lossAlarm.ring()
		} else if !p.window.isPinned || !r.isStopping() {
			windows = append(windows, p.window)
		}
	}
	for _, c := range r.scheduler.start(windows, time.Now()) {
		r.partitions[slices.Index(r.windows, c.window)].attempts.start(c)
	}
	if r.scheduler.wakeAt.Before(never) {
		r.scheduleTimer.Reset(time.Until(r.scheduler.wakeAt))
	}
}

// alarm wakes one goroutine. A ring is remembered until the next wait, and needs no lock.
type alarm chan struct{}

func newAlarm() alarm { return make(alarm, 1) }

func (a alarm) ring() {
	select {
	case a <- struct{}{}:
	default:
	}
}

func (a alarm) wait(ctx context.Context, atMost time.Duration) {
	select {
	case <-a:
	case <-ctx.Done():
	case <-time.After(atMost):
	}
}
