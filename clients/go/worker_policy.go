// Decides what follows a failed call of the handler. No I/O.
//
//  1. A change that fails alone has used an attempt. It is retried after a backoff, or given up at
//     MaxAttempts.
//  2. A failed batch is halved.
//  3. Three failed calls in a row open the circuit breaker. The replica then works on its oldest
//     change as a serial worker would, and probes with other documents. Any success closes it.
//  4. If that success shows that the destination was at fault, the failed changes are due at once and
//     their batches are joined again. Failed batches are then retried for a while before any split.
//  5. A replica at which nothing succeeds leaves the changes to one that is waiting.

package mnc

import (
	"cmp"
	"math"
	"slices"
	"time"
)

const (
	// Longer than a pin lasts, so that another replica gets it.
	minRest        = 4 * time.Second
	maxRest        = 64 * time.Second
	maxDoublings   = 6
	failuresToOpen = 3
	// Their pauses add up to four times RetryDelay.
	maxBatchRetries = 7
	// A change that fails everywhere changes replicas this rarely, as each handover takes seconds.
	failuresPerTurn = 5
	unlimited       = math.MaxInt
)

type callRole string

const (
	roleRegular callRole = "regular" // while the circuit breaker is closed
	roleOldest  callRole = "oldest"
	roleProbe   callRole = "probe"
)

// call is one attempt at a change or a batch.
type call struct {
	window      *window
	batch       []*entry
	beganAt     time.Time
	role        callRole
	isAtBarrier bool     // whether it waits for other partitions, and therefore takes up none of the concurrency
	warnings    []string // what has been logged about its slowness
}

type probes struct {
	failed int
	nextAt time.Time
}

// streak is what has failed since the last success.
type streak struct {
	beganAt, oldestFailedAt time.Time
	isOpen                  bool
	calls, attempts         int
	allProbes               probes
	untriedProbes           probes // these have their own backoff, so that known bad changes never delay a new one
}

// policy is what one replica concludes from the calls of all its partitions.
type policy struct {
	retryDelay  time.Duration
	maxAttempts int

	maxCalls                     int     // after an outage, each success allows one more concurrent call
	streak                       *streak // nil after a success
	hasSucceeded, retriesBatches bool
}

func newPolicy(retryDelay time.Duration, maxAttempts int) *policy {
	return &policy{retryDelay: retryDelay, maxAttempts: cmp.Or(maxAttempts, unlimited), maxCalls: unlimited}
}

func (p *policy) backoff(failures int) time.Duration {
	return p.retryDelay << min(max(failures-1, 0), maxDoublings)
}

// pause starts lower and grows more slowly than the backoff, to find the end of a rate limit.
func (p *policy) pause(failures int) time.Duration {
	return time.Duration(float64(p.retryDelay) * min(math.Pow(1.5, float64(failures-1))/8, 1<<maxDoublings))
}

// succeed closes the breaker. running counts the replica's calls, including this one.
func (p *policy) succeed(c *call, windows []*window, running int) {
	ended, first := p.streak, c.batch[0]
	if p.isOpen() {
		p.maxCalls = running
	}
	if p.maxCalls < unlimited {
		p.maxCalls++
	}
	p.streak, p.hasSucceeded = nil, true
	for _, e := range c.batch {
		e.state = entryDone
	}
	switch {
	case ended != nil && ended.untriedProbes.failed > 1: // unrelated documents have failed too
		p.excuse(windows, unlimited)
	case first.failures > 0 && first.batchLimit() < first.maxBatch: // it was isolated in vain
		p.excuse(windows, first.failures)
	}
}

// excuse blames the destination, except for changes that have more than maxFailures.
func (p *policy) excuse(windows []*window, maxFailures int) {
	p.retriesBatches = true
	for _, w := range windows {
		for _, e := range w.entries {
			if e.failures <= maxFailures {
				e.retryAt, e.splitSize, e.batchRetries = time.Time{}, 0, 0
			}
		}
	}
}

// fail counts a failure. For a single change, ask mayBeBroken and givesUp next.
func (p *policy) fail(c *call, now time.Time) {
	if p.streak == nil {
		p.streak = &streak{beganAt: c.beganAt, oldestFailedAt: now}
	}
	s, e := p.streak, c.batch[0]
	s.calls++
	// Without a window, JetStream's redeliveries already make each partition a serial worker.
	s.isOpen = s.isOpen || (s.calls >= failuresToOpen && c.window.isPinned)
	if len(c.batch) > 1 {
		p.failBatch(c.batch, now)
		return
	}
	switch c.role {
	case roleOldest:
		s.oldestFailedAt = now
	case roleProbe:
		p.failProbe(&s.allProbes, now)
		if !e.hasFailed() {
			p.failProbe(&s.untriedProbes, now)
		}
	}
	s.attempts++
	e.failures++
	e.state, e.splitSize, e.retryAt = entryFailed, 1, now.Add(p.backoff(e.failures))
}

func (p *policy) failProbe(series *probes, now time.Time) {
	series.failed++
	series.nextAt = now.Add(p.pause(series.failed))
}

func (p *policy) failBatch(batch []*entry, now time.Time) {
	retries := 0
	for _, e := range batch {
		retries = max(retries, e.batchRetries+1)
	}
	p.retriesBatches = p.retriesBatches && retries <= maxBatchRetries
	retryAt := now.Add(p.pause(retries))
	for _, e := range batch {
		if p.retriesBatches {
			e.batchRetries, e.retryAt = retries, retryAt
		} else {
			e.splitSize = (len(batch) + 1) / 2
		}
	}
}

// mayBeBroken says whether to leave the changes to a waiting replica, after e has failed.
func (p *policy) mayBeBroken(e *entry, now time.Time) bool {
	if p.streak == nil {
		return false
	}
	isSerious := e.failures >= p.maxAttempts || now.Sub(p.streak.beganAt) >= p.retryDelay
	isPersistent := p.streak.attempts > failuresPerTurn // not just a few invalid documents
	endsTurn := isPersistent && e.failures%failuresPerTurn == 1
	return !p.hasSucceeded || (isSerious && endsTurn)
}

// rest says how long to leave the changes to the others: as long as nothing has succeeded.
func (p *policy) rest(now time.Time) time.Duration {
	if p.streak == nil {
		return minRest
	}
	return min(max(now.Sub(p.streak.beganAt), minRest), maxRest)
}

// givesUp says whether a change that has just failed has had its last attempt.
func (p *policy) givesUp(e *entry, isLeaving bool) bool {
	// Otherwise a replica with a wrong password would skip every change if MaxAttempts is 1.
	isSpared := isLeaving && !p.hasSucceeded && e.attempts() == 1
	return e.failures >= p.maxAttempts && !isSpared
}

func (p *policy) isOpen() bool { return p.streak != nil && p.streak.isOpen }

// takeOver stays cautious if another replica's changes have failed: its outage may continue.
func (p *policy) takeOver(w *window, now time.Time) {
	if w.isPinned && slices.ContainsFunc(w.entries, func(e *entry) bool { return e.failures > 0 }) {
		p.streak = cmp.Or(p.streak, &streak{beganAt: now})
		p.streak.isOpen = true
	}
}

// nextTrial returns the change that the open breaker lets through next, and from when on. heads are the
// changes that order allows, the oldest first. The time is never if a running call has to end first.
func (p *policy) nextTrial(heads []*entry, running []*call, now time.Time) (*entry, time.Time) {
	trials := filtered(running, func(c *call) bool { return c.role != roleRegular })
	oldest, oldestAt := heads[0], heads[0].retryAt
	if len(trials) > 0 {
		oldestAt = never
	}
	if oldest.failures == 0 || oldest.batchLimit() > 1 {
		return oldest, oldestAt
	}
	oldestAt = latest(oldestAt, p.streak.oldestFailedAt.Add(p.backoff(oldest.failures)))
	probe := p.chooseProbe(heads[1:])
	if probe == nil || !oldestAt.After(now) {
		return oldest, oldestAt
	}
	series := p.streak.untriedProbes
	if probe.hasFailed() {
		series = p.streak.allProbes
	}
	// The first new change doesn't wait for a bad one that takes long to fail.
	isUntried := func(c *call) bool { return !c.batch[0].hasFailed() }
	isFirst := !probe.hasFailed() && series.failed == 0 && !slices.ContainsFunc(trials, isUntried)
	if probeAt := latest(series.nextAt, probe.retryAt); (isFirst || len(trials) == 0) && probeAt.Before(oldestAt) {
		return probe, probeAt
	}
	return oldest, oldestAt
}

// chooseProbe returns a change with the fewest failures, or nil if none has an attempt to spare.
func (p *policy) chooseProbe(candidates []*entry) (probe *entry) {
	// The newest change is the least likely to belong to the same run of invalid documents.
	for _, e := range slices.Backward(candidates) {
		if e.failures+1 < p.maxAttempts && (probe == nil || e.failures < probe.failures) {
			probe = e
		}
	}
	return probe
}
