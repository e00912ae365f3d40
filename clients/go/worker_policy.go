// Decides what follows a failed call of the handler, without guessing whose fault it was. No I/O.
//
//  1. A change that fails alone has used an attempt. It is retried after its backoff, or given up at
//     MaxAttempts.
//  2. After three failed calls in a row, nothing succeeds: whatever has failed is repeated one call
//     at a time, with a growing pause. Each success then allows one more such call at once.
//  3. A failed batch is halved. But if a failed call succeeds unchanged, halving wasn't needed: the
//     batches are joined again, and are retried whole for a while before the next split.
//  4. A replica at which nothing succeeds leaves the changes to one that is waiting.
//
// These rules don't apply if the handler has named the cause. A rate limit only pauses the replica.
// A permanent failure halves a batch at once, and is the last attempt of a single change.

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
	failuresToPace = 3
	// Their pauses add up to four times RetryDelay.
	maxBatchRetries = 7
	// Under a rate limit, one valid change may fail this many times more than another.
	failuresByChance = 2
	// A change that fails everywhere changes replicas this rarely, as each handover takes seconds.
	failuresPerTurn = 5
	// A burst of failures causes no handover unless it lasts this many times RetryDelay.
	delaysPerTurn = 4
	// A rate limit's time may be in the wrong unit, which must neither spin nor stop a replica.
	minLimitWait, maxLimitWait = 10 * time.Millisecond, time.Hour
)

// call is one attempt at a change or a batch.
type call struct {
	window      *window
	batch       []*entry
	beganAt     time.Time
	role        role     // the role that its first change had at the start
	isAtBarrier bool     // whether it waits for other partitions, and therefore takes up none of the concurrency
	warnings    []string // what has been logged about its slowness
}

// streak is what has failed since the last success.
type streak struct {
	beganAt                     time.Time
	calls, attempts, pacedCalls int
	pausedAt                    time.Time // when the pause before the next paced call began, or never
}

// policy is what one replica concludes from the calls of all its partitions.
type policy struct {
	retryDelay  time.Duration
	maxAttempts int

	maxRepeats                   int64   // how many calls may run at once for changes that have failed
	retriesAhead                 int     // how many retries go before new changes: one more for each that succeeds in a row
	streak                       *streak // nil after a success
	hasSucceeded, retriesBatches bool

	limitedUntil  time.Time // no call may start before this time, because of a rate limit
	untimedLimits int       // how many pauses since the last success were for a rate limit without a time
}

func newPolicy(retryDelay time.Duration, maxAttempts int) *policy {
	return &policy{retryDelay: retryDelay, maxAttempts: cmp.Or(maxAttempts, math.MaxInt), maxRepeats: 1, retriesAhead: 1}
}

func (p *policy) backoff(failures int) time.Duration {
	return p.retryDelay << min(max(failures-1, 0), maxDoublings)
}

// pause starts lower and grows more slowly than the backoff, to find the end of a rate limit.
func (p *policy) pause(failures int) time.Duration {
	if failures == 0 {
		return 0
	}
	return time.Duration(float64(p.retryDelay) * math.Pow(1.5, float64(min(failures-1, 16))) / 8)
}

func (p *policy) succeed(c *call, windows []*window) {
	p.streak, p.hasSucceeded, p.untimedLimits = nil, true, 0
	p.maxRepeats++
	if c.role == roleRetry {
		p.retriesAhead++
	}
	for _, e := range c.batch {
		e.state = entryDone
	}
	if first := c.batch[0]; first.isRetriedWhole() || (c.role == roleRetry && first.maxBatch > 1) {
		p.joinBatches(windows, first.failures+failuresByChance)
	}
}

// joinBatches leaves out what keeps failing, which would take other changes with it.
func (p *policy) joinBatches(windows []*window, maxFailures int) {
	p.retriesBatches = true
	for _, w := range windows {
		for _, e := range w.entries {
			if e.failures <= maxFailures && e.batchRetries < maxBatchRetries {
				e.splitSize = 0
			}
		}
	}
}

// fail counts a failure. For a single change, ask mayBeBroken and givesUp next.
func (p *policy) fail(c *call, now time.Time) {
	p.streak = cmp.Or(p.streak, &streak{beganAt: c.beganAt, pausedAt: never})
	p.retriesAhead = 1
	s := p.streak
	if s.calls++; s.calls == failuresToPace {
		p.maxRepeats, s.pausedAt = 1, now
	} else if c.role != roleNew && !c.beganAt.Before(s.pausedAt) {
		s.pacedCalls, s.pausedAt = s.pacedCalls+1, now
	}
	c.window.noteFailure(c.batch[len(c.batch)-1])
	if len(c.batch) > 1 {
		p.failBatch(c.batch, now)
		return
	}
	s.attempts++
	p.useAttempt(c.batch[0], now)
}

func (p *policy) useAttempt(e *entry, now time.Time) {
	e.failures++
	e.state, e.splitSize, e.retryAt = entryFailed, 1, now.Add(p.backoff(e.failures))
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
	isSerious := e.failures >= p.maxAttempts || now.Sub(p.streak.beganAt) >= delaysPerTurn*p.retryDelay
	isPersistent := p.streak.attempts > failuresPerTurn // not just a few invalid documents
	endsTurn := e.failures == 1 || p.streak.attempts%failuresPerTurn == 1
	return !p.hasSucceeded || (isSerious && isPersistent && endsTurn)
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

// limitRate pauses all calls. wait is 0 if the handler doesn't know for how long.
func (p *policy) limitRate(c *call, wait time.Duration, now time.Time) {
	if wait > 0 {
		wait = min(max(wait, minLimitWait), maxLimitWait)
	} else {
		if !c.beganAt.Before(p.limitedUntil) { // the calls that were running when a pause began belong to that pause
			p.untimedLimits++
		}
		wait = p.backoff(p.untimedLimits)
	}
	p.limitedUntil = latest(p.limitedUntil, now.Add(wait))
}

// failPermanently halves a batch. A single change is to be given up next.
func (p *policy) failPermanently(c *call, now time.Time) {
	if len(c.batch) == 1 {
		c.window.noteFailure(c.batch[0])
		p.useAttempt(c.batch[0], now)
		return
	}
	for _, e := range c.batch {
		e.searchSize = (len(c.batch) + 1) / 2
	}
}

// isPacing says whether nothing succeeds. If MaxAttempts is 1, there is no retry for which a pause
// could save a change.
func (p *policy) isPacing() bool {
	return p.streak != nil && p.streak.calls >= failuresToPace && p.maxAttempts > 1
}

// dueAt says when a failed change may be repeated.
//
// The pause grows to the change's own backoff, so an outage uses up attempts about as quickly as in a
// serial worker, and the change with the fewest failures is due first.
func (p *policy) dueAt(e *entry) time.Time {
	if !p.isPacing() {
		return e.retryAt
	}
	return latest(e.retryAt, p.streak.pausedAt.Add(min(p.pause(p.streak.pacedCalls), p.backoff(e.failures))))
}

// nextRepeat chooses among the failed changes that order allows, which come oldest first.
func (p *policy) nextRepeat(failed []*entry, now time.Time) *entry {
	retries := filtered(failed, func(e *entry) bool { return e.role() == roleRetry })
	parts := filtered(failed, func(e *entry) bool { return e.role() == rolePart })
	if !p.isPacing() {
		if len(retries) > 0 {
			retries = []*entry{soonest(retries, p.dueAt)}
		}
		return soonest(append(retries, parts...), func(e *entry) time.Time { return latest(e.retryAt, now) })
	}
	// The newest change is the least likely to belong to the same run of invalid documents.
	if !p.retriesBatches {
		slices.Reverse(parts)
	}
	parts = parts[:min(len(parts), 1)]
	slices.SortStableFunc(retries, func(a, b *entry) int { return a.failures - b.failures })
	if p.streak.pacedCalls%2 == 1 {
		return soonest(append(retries, parts...), p.dueAt)
	}
	return soonest(append(parts, retries...), p.dueAt)
}

// soonest returns the first of the entries with the earliest time.
func soonest(entries []*entry, timeOf func(*entry) time.Time) *entry {
	return slices.MinFunc(entries, func(a, b *entry) int { return timeOf(a).Compare(timeOf(b)) })
}
