// Runs one replica of a worker, and shares its concurrency among the partitions.
//
// One mutex guards all partitions, with their windows, attempts and progress. The methods of these
// types expect it to be held. They release it only inside unlocked, which surrounds every request,
// pause and call of the user's code. So whatever was checked before unlocked may be outdated after it.

package mnc

import (
	"context"
	"slices"
	"sync"
	"time"
)

// replica is one call of Run. The first error stops all of its partitions gracefully.
type replica struct {
	options *workerOptions
	group   *group
	losses  *lossWatch
	running context.Context // done once the shutdown has begun
	lasting context.Context // never done, because handlers and acknowledgements outlast that moment
	stop    context.CancelFunc
	failed  sync.Once
	err     error

	scheduleAlarm, doubtAlarm alarm
	calls                     sync.WaitGroup

	mu         sync.Mutex
	partitions []*partition // the slice itself never changes
	batchDueAt time.Time    // when a timer next rings scheduleAlarm for an incomplete batch
}

func runReplica(ctx context.Context, options *workerOptions) error {
	r := &replica{
		options: options, group: newGroup(options), lasting: context.WithoutCancel(ctx),
		scheduleAlarm: newAlarm(), doubtAlarm: newAlarm(),
	}
	r.losses = &lossWatch{replica: r, reported: map[string]int64{}}
	r.running, r.stop = context.WithCancel(ctx)
	defer r.stop()
	if r.guard(r.join()); !r.isStopping() {
		r.serve()
	}
	return r.err
}

func (r *replica) join() error {
	r.options.State.enter(WorkerStarting, nil)
	if err := r.group.findStream(r.running); err != nil {
		return err
	}
	// The service may have to be ready before it can write the collection's first document.
	r.options.State.enter(WorkerRunning, nil)
	states, err := r.group.join(r.running)
	for number, state := range states {
		r.partitions = append(r.partitions, newPartition(r, number, state, newProgress(state, states, r.group.floorSeq)))
	}
	return err
}

// serve schedules calls until all goroutines have ended.
func (r *replica) serve() {
	var jobs sync.WaitGroup
	for _, p := range r.partitions {
		jobs.Go(func() { r.locked(p.run) })
	}
	jobs.Go(func() { r.guard(r.group.watch(r.running)) })
	jobs.Go(func() { r.guard(r.losses.run(r.running)) })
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

func (r *replica) isStopping() bool { return r.running.Err() != nil }

// guard fails for any error but that of the shutdown.
func (r *replica) guard(err error) {
	if err != nil && err != r.running.Err() {
		r.fail(err)
	}
}

func (r *replica) fail(err error) {
	r.failed.Do(func() { r.err = err })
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

// schedule starts as many calls as the windows and the concurrency allow, the oldest first.
func (r *replica) schedule() {
	now, free := time.Now(), r.options.Concurrency
	if free == 1 {
		free = len(r.partitions)
	}
	var hasRecentCall, hasSuspect bool
	for _, p := range r.partitions {
		if len(p.progress.doubts) > 0 {
			r.doubtAlarm.ring()
		}
		for _, c := range p.attempts.active {
			if c.isAtBarrier {
				continue
			}
			free--
			// A call that has survived for longer is not what kills the process.
			if now.Sub(c.beganAt) < r.group.ackWait {
				hasRecentCall, hasSuspect = true, hasSuspect || c.batch[0].isSuspect
			}
		}
	}
	if free <= 0 || hasSuspect {
		return
	}
	ready := make([][]*entry, len(r.partitions))
	for number, p := range r.partitions {
		ready[number] = r.dueBatch(p, now)
	}
	for range free {
		number := indexOfOldest(ready)
		if number < 0 {
			return
		}
		p, batch := r.partitions[number], ready[number]
		if batch[0].isSuspect {
			if !hasRecentCall {
				p.attempts.start(batch)
			}
			return
		}
		p.attempts.start(batch)
		ready[number], hasRecentCall = r.dueBatch(p, now), true
	}
}

// indexOfOldest returns -1 if all batches are empty.
func indexOfOldest(batches [][]*entry) int {
	oldest := -1
	for index, batch := range batches {
		if len(batch) > 0 && (oldest < 0 || batch[0].seq < batches[oldest][0].seq) {
			oldest = index
		}
	}
	return oldest
}

func (r *replica) dueBatch(p *partition, now time.Time) []*entry {
	if len(p.progress.doubts) > 0 || (r.isStopping() && p.window.isPinned) {
		return nil
	}
	batch := p.window.nextBatch(now)
	if len(batch) == 0 || len(batch) >= batch[0].batchLimit || !p.window.isPinned {
		return batch
	}
	dueAt := batch[0].receivedAt.Add(r.options.BatchWait)
	if !dueAt.After(now) {
		return batch
	}
	if !r.batchDueAt.After(now) || dueAt.Before(r.batchDueAt) {
		r.batchDueAt = dueAt
		time.AfterFunc(dueAt.Sub(now), r.scheduleAlarm.ring)
	}
	return nil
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
