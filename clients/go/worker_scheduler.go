// Chooses the next calls of the handler, within one replica's concurrency. No I/O.

package mnc

import (
	"slices"
	"time"
)

// scheduler has the running calls of all partitions.
type scheduler struct {
	policy             *policy
	concurrency        int
	batchWait, ackWait time.Duration

	running []*call
	wakeAt  time.Time // when a batch or a trial that start has held back is due, or never
}

// start returns as many new calls as the order and the policy allow, the oldest first.
func (s *scheduler) start(windows []*window, now time.Time) []*call {
	s.wakeAt = never
	windows = filtered(windows, func(w *window) bool { return !w.isEmpty() && w.mayStart(now) })
	calls := filtered(s.running, func(c *call) bool { return !c.isAtBarrier })
	if len(windows) == 0 || len(calls) >= s.concurrency {
		return nil
	}
	// A call that has lasted this long neither kills the process nor tests the destination.
	recent := filtered(calls, func(c *call) bool { return now.Sub(c.beganAt) < s.ackWait })
	if slices.ContainsFunc(recent, func(c *call) bool { return c.batch[0].isSuspected() }) {
		return nil
	}
	if s.policy.isOpen() {
		return s.startTrial(windows, recent, now)
	}
	free := min(s.concurrency-len(calls), s.policy.maxCalls-len(recent))
	return s.startRegular(windows, recent, free, now)
}

func (s *scheduler) end(c *call) {
	s.running = slices.DeleteFunc(s.running, func(each *call) bool { return each == c })
	for _, e := range c.batch {
		if e.state != entryDone {
			e.state = entryWaiting
		}
	}
}

func (s *scheduler) startRegular(windows []*window, recent []*call, free int, now time.Time) (started []*call) {
	ready := make([][]*entry, len(windows))
	for index, w := range windows {
		ready[index] = s.nextBatch(w, now)
	}
	for range free {
		index := indexOfOldest(ready)
		if index < 0 {
			break
		}
		runsAlone := ready[index][0].isSuspected()
		if runsAlone && len(recent)+len(started) > 0 {
			break
		}
		started = append(started, s.begin(windows[index], ready[index], now, roleRegular))
		if runsAlone || len(started) == free {
			break
		}
		ready[index] = s.nextBatch(windows[index], now)
	}
	return started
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

func (s *scheduler) startTrial(windows []*window, recent []*call, now time.Time) []*call {
	var heads []*entry
	for _, w := range windows {
		heads = append(heads, w.heads()...)
	}
	if len(heads) == 0 {
		return nil
	}
	slices.SortStableFunc(heads, inStreamOrder)
	e, dueAt := s.policy.nextTrial(heads, recent, now)
	if dueAt.After(now) {
		s.wakeAt = dueAt
		return nil
	}
	owner := windows[slices.IndexFunc(windows, func(w *window) bool { return w.bySeq[e.seq] == e })]
	batch, role := []*entry{e}, roleProbe
	if e == heads[0] {
		batch, role = s.nextBatch(owner, now), roleOldest
	}
	if len(batch) == 0 || (e.isSuspected() && len(recent) > 0) {
		return nil
	}
	s.wakeAt = now // the first probe may run beside this call
	return []*call{s.begin(owner, batch, now, role)}
}

func (s *scheduler) nextBatch(w *window, now time.Time) []*entry {
	batch := w.nextBatch(now)
	if w.isPinned && len(batch) > 0 && len(batch) < batch[0].batchLimit() {
		if dueAt := batch[0].receivedAt.Add(s.batchWait); dueAt.After(now) {
			s.wakeAt = earliest(s.wakeAt, dueAt)
			return nil
		}
	}
	return batch
}

func (s *scheduler) begin(w *window, batch []*entry, now time.Time, role callRole) *call {
	for _, e := range batch {
		e.state = entryRunning
	}
	c := &call{window: w, batch: batch, beganAt: now, role: role, isAtBarrier: batch[0].isShared}
	s.running = append(s.running, c)
	return c
}
