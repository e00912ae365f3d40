// Decides which of a partition's unacknowledged changes may be handled and acknowledged. No I/O.
//
// Four rules keep each document's changes in order, whichever replicas JetStream delivers them to:
//
//  1. A replica starts handlers only if its window is complete: it holds all unacknowledged messages.
//  2. It starts and acknowledges them only during its lease, in which JetStream redelivers nothing.
//  3. A change is started, unless both are in one batch, and acknowledged only after the consumer has
//     confirmed the acknowledgement of the document's previous change.
//  4. Once a delivery has gone elsewhere, the window drains: its running handlers finish, and the
//     other messages go back to JetStream.

package mnc

import (
	"cmp"
	"slices"
	"time"
)

type entryState int

const (
	entryWaiting entryState = iota
	entryRunning
	entryFailed // until the replica has decided what follows
	entryDone
)

// entry is an unacknowledged message that this replica holds.
type entry struct {
	*message   // the latest delivery
	change     Change
	collection string // empty unless the worker has selected it
	key        string // changes with the same key stay in order; a barrier, such as a drop, has none
	receivedAt time.Time
	batchLimit int // the largest batch that may contain the change; it halves with each failed batch
	state      entryState
	isHeld     bool // whether the entry is still in its window
	isUsed     bool // whether a handler has had the change, and may have modified it
	isSuspect  bool // whether the change may have killed a replica
	retryAt    time.Time
	retries    int   // the failed attempts since the message was delivered
	fatalErr   error // if set, the next step is to give up on the change
}

type windowMode int

const (
	windowCollecting windowMode = iota
	windowComplete
	windowDraining
)

// window has the messages that one replica holds of one consumer.
type window struct {
	lease   time.Duration
	isKeyed bool // if false, all changes stay in order, whatever their documents

	entries     []*entry // in stream order
	sizeBytes   int
	mode        windowMode
	isPinned    bool  // whether the consumer may deliver several messages at once, to its pinned replica
	consumerSeq int64 // the number of the last delivery to this replica, or -1
	hasGap      bool  // whether a delivery has gone elsewhere since the window was last empty
	highestSeq  int64
	leasedUntil time.Time
	// Suspends the lease until the next confirm, because a server may have restarted.
	isInterrupted bool
}

func newWindow(ackWait time.Duration, isKeyed bool) *window {
	return &window{lease: ackWait / 2, isKeyed: isKeyed, consumerSeq: -1, isInterrupted: true}
}

func (w *window) isEmpty() bool { return len(w.entries) == 0 }

// receive adds a message. pulledAt is a time before its delivery.
func (w *window) receive(e *entry, pulledAt time.Time) {
	index, isKnown := slices.BinarySearchFunc(w.entries, e.seq, func(held *entry, seq int64) int {
		return cmp.Compare(held.seq, seq)
	})
	isNext, isOlder := e.consumerSeq() == w.consumerSeq+1, e.seq <= w.highestSeq && !isKnown
	w.isPinned = e.pin() != ""
	w.hasGap = !w.isEmpty() && (w.hasGap || !isNext)
	if w.isEmpty() {
		// Without a pin, a new message is only delivered after all others were acknowledged.
		isOnly := !w.isPinned || (isNext && w.mode == windowComplete)
		w.leasedUntil, w.highestSeq, w.mode = pulledAt.Add(w.lease), 0, windowCollecting
		if isOnly && e.deliveries() == 1 {
			w.mode = windowComplete
		}
	} else if !isNext || (isOlder && w.mode == windowComplete) {
		w.mode = windowDraining
	}
	w.consumerSeq, w.highestSeq = e.consumerSeq(), max(w.highestSeq, e.seq)
	if isKnown {
		w.entries[index].message = e.message
		return
	}
	w.entries, e.isHeld = slices.Insert(w.entries, index, e), true
	w.sizeBytes += len(e.Data())
}

// confirm applies the consumer's state, and returns the entries that are no longer this replica's.
// missing is the number of unacknowledged messages minus that of the entries at askedAt, when the
// replica also reported progress on these.
func (w *window) confirm(consumerSeq int64, missing int, askedAt, now time.Time) []*entry {
	w.isInterrupted = false
	isLatest := consumerSeq == w.consumerSeq && !w.hasGap
	isKept := w.isPinned && now.Before(w.leasedUntil)
	if !(isLatest || isKept) || consumerSeq < w.consumerSeq {
		return w.clear()
	}
	// No progress report takes a message out of the queue for redelivery.
	isOverdue := w.isPinned && !w.isEmpty() && now.Sub(w.leasedUntil) >= w.lease/2
	w.leasedUntil = askedAt.Add(w.lease)
	switch {
	case !isLatest, isOverdue, w.mode == windowComplete && missing > 0, w.mode == windowCollecting && missing < 0:
		w.mode = windowDraining
	case w.mode == windowCollecting && missing == 0:
		w.mode = windowComplete
	}
	return nil
}

func (w *window) isLeased(now time.Time) bool { return now.Before(w.leasedUntil) && !w.isInterrupted }

func (w *window) remove(entries ...*entry) {
	for _, e := range entries {
		if e.isHeld {
			e.isHeld = false
			w.sizeBytes -= len(e.Data())
		}
	}
	w.entries = slices.DeleteFunc(w.entries, func(e *entry) bool { return !e.isHeld })
}

// clear forgets all entries, and returns them.
func (w *window) clear() []*entry {
	entries := slices.Clone(w.entries)
	w.remove(entries...)
	w.mode = windowCollecting
	return entries
}

// nextBatch returns the oldest changes that one call of the handler may take now.
func (w *window) nextBatch(now time.Time) (batch []*entry) {
	if w.mode != windowComplete || !w.isLeased(now) {
		return nil
	}
	blocked, limit := map[string]bool{}, len(w.entries)
	for index, e := range w.entries {
		switch isReady := e.state == entryWaiting && !e.retryAt.After(now); {
		case e.key == "" && isReady && index == 0:
			return []*entry{e}
		case e.key == "":
			return batch
		case isReady && !blocked[e.key] && len(batch) < e.batchLimit:
			if batch, limit = append(batch, e), min(limit, e.batchLimit); len(batch) >= limit {
				return batch
			}
		case w.isKeyed:
			blocked[e.key] = true
		default:
			return batch
		}
	}
	return batch
}

// nextAcknowledgements returns the handled changes whose documents have no earlier change in the window.
func (w *window) nextAcknowledgements(now time.Time) (handled []*entry) {
	// While collecting, an acknowledgement in flight would falsify the count.
	if w.mode == windowCollecting || !w.isLeased(now) {
		return nil
	}
	end := len(w.entries)
	for end > 0 && w.entries[end-1].state != entryDone {
		end--
	}
	seen := make(map[string]bool, end)
	for _, e := range w.entries[:end] {
		if e.state == entryDone && !seen[e.key] {
			handled = append(handled, e)
		}
		seen[e.key] = true
	}
	return handled
}
