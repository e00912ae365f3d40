// Decides which of a partition's unacknowledged changes may be handled and acknowledged. No I/O.
//
// Four rules keep each document's changes in order, whichever replicas JetStream delivers them to:
//
//  1. A replica starts handlers only if its window is complete: it holds all unacknowledged messages.
//  2. It starts and acknowledges them only during its lease, in which JetStream redelivers nothing.
//     A new leader breaks that promise, so a replica whose pin may have lapsed starts nothing either.
//  3. A change is started, unless both are in one batch, only after the consumer has confirmed the
//     acknowledgement of the document's previous change. A document's newest handled change is
//     acknowledged last, so that a redelivery always ends with it.
//  4. Once a delivery has gone elsewhere, the window drains: its running handlers finish, and the
//     other messages go back to JetStream.
//
// A barrier, such as a drop, waits for all earlier changes, and all later ones wait for it. A
// snapshot's boundaries are barriers that make way for failures, so that a failing document holds up
// only itself. The begin passes what has failed. Later changes pass the end only while it waits for a
// failing change, and the end then waits for their calls. An end that still waits when its collection's
// next snapshot begins is superseded, and gets no call: a copy would remove the documents that the next
// snapshot hasn't reached yet.
//
// A replica has a claim for as long as it can prove that no other window has been complete since its
// own. No other replica can be running a handler then, so two shortcuts are safe. The replica recalls
// the deliveries that it has missed, which would otherwise take AckWait to come again. And if a slow
// call keeps the window from draining, it reclaims the pin and the other messages.

package mnc

import (
	"slices"
	"strconv"
	"time"
)

// The sequence numbers of missed deliveries are unknown, so a recall names all candidates.
const maxRecalled = 50_000

// never is later than any real time, just as the zero time is earlier.
var never = time.Unix(1<<40, 0)

func earliest(times ...time.Time) time.Time { return slices.MinFunc(times, time.Time.Compare) }
func latest(times ...time.Time) time.Time   { return slices.MaxFunc(times, time.Time.Compare) }

// claim is the end of the unbroken series of deliveries that followed a complete window.
type claim struct {
	consumerSeq, seq int64
	pin              string
	reportedAt       time.Time // when the replica last reported progress on the complete window
	hasSurvivedGap   bool
}

// consumerReading is the consumer's state, and the circumstances of the request for it.
type consumerReading struct {
	*consumerState
	missing    int // the number of unacknowledged messages, minus that of the entries at askedAt
	askedAt    time.Time
	reportedAt time.Time // when the replica had last reported progress on all entries
}

type windowMode string

const (
	windowCollecting windowMode = "collecting"
	windowComplete   windowMode = "complete"
	windowDraining   windowMode = "draining"
	windowReclaiming windowMode = "reclaiming"
)

// window has the messages that one replica holds of one consumer.
type window struct {
	lease   time.Duration
	isKeyed bool // if false, all changes stay in order, whatever their documents

	entries   []*entry // in stream order once the window is complete
	bySeq     map[int64]*entry
	sizeBytes int
	mode      windowMode // only this file changes it; docs/dev/worker-design.md lists the transitions
	// No later change has failed, so the search for failed changes ends here.
	lastFailedSeq int64

	isPinned  bool   // whether the consumer may deliver several messages at once, to its pinned replica
	pin       string // the id for the next pull
	sharedPin string // the id that was reclaimed from another replica, which may still be using it

	consumerSeq     int64 // the number of the last delivery to this replica, or -1
	hasGap          bool  // whether a delivery has gone elsewhere since the window was last empty or complete
	highestSeq      int64
	redeliveriesDue int // how many redelivered messages a collecting window must end up with; 0 if unknown
	claim           *claim
	// Started changes whose lease has ended, so that a direct redelivery isn't repeated.
	disowned map[int64]*entry

	readings                 [2]*consumerReading // the newest first
	leasedUntil, pinnedUntil time.Time
	isInterrupted            bool
}

func newWindow(ackWait time.Duration, isKeyed bool) *window {
	return &window{lease: ackWait / 2, isKeyed: isKeyed, bySeq: map[int64]*entry{}, mode: windowCollecting, consumerSeq: -1}
}

func (w *window) isEmpty() bool { return len(w.entries) == 0 }

// hasPartition says whether this replica has the pin, or still works on a window whose pin has lapsed.
// Only a delivery brings a new pin, and none comes if the window holds the whole backlog.
func (w *window) hasPartition() bool {
	return w.pin != "" || (w.isPinned && !w.isEmpty() && w.mode == windowComplete)
}

// drain starts no more calls, so that the messages can go back to JetStream.
func (w *window) drain() { w.mode = windowDraining }

// leave drains, and lets the pin lapse, so that another replica gets the partition.
func (w *window) leave() {
	w.pin = ""
	w.drain()
}

// losePin notes that the consumer has rejected the pin, and may therefore have a new leader.
func (w *window) losePin() {
	w.pin = ""
	w.interrupt()
}

func (w *window) receive(e *entry) {
	held := w.bySeq[e.seq]
	isNext, isOlder := e.consumerSeq() == w.consumerSeq+1, e.seq <= w.highestSeq && held == nil
	w.pin = e.pin()
	w.isPinned = w.pin != ""
	w.hasGap = !w.isEmpty() && (w.hasGap || !isNext)
	if w.isEmpty() {
		// Without a pin, a new message is only delivered after all others were acknowledged.
		isOnly := !w.isPinned || (isNext && w.mode == windowComplete)
		w.leasedUntil, w.highestSeq, w.redeliveriesDue, w.mode = never, 0, 0, windowCollecting
		if isOnly && e.earlierDeliveries == 0 {
			w.mode = windowComplete
		}
	} else if w.mode != windowReclaiming && (!isNext || (isOlder && w.mode == windowComplete)) {
		w.mode, w.isInterrupted = windowDraining, true
	}
	w.leasedUntil = earliest(w.leasedUntil, w.leaseOf(e.consumerSeq()))
	w.consumerSeq, w.highestSeq = e.consumerSeq(), max(w.highestSeq, e.seq)
	if c := w.claim; c != nil && c.consumerSeq+1 == e.consumerSeq() {
		c.consumerSeq, c.seq, c.pin = e.consumerSeq(), max(c.seq, e.seq), w.pin
	}
	if held != nil {
		held.message = e.message
		return
	}
	w.entries, w.bySeq[e.seq], e.isHeld = append(w.entries, e), e, true
	w.sizeBytes += len(e.Data())
	if operation := e.change.Operation; e.key == "" && w.isKeyed && (operation == beginBoundary || operation == endBoundary) {
		if e.boundary = operation; operation == endBoundary {
			e.key = strconv.FormatInt(e.seq, 10) // no other change has this key, so all may pass
		}
	}
}

// leaseOf dates a delivery by the consumer's state: it may be late, and doesn't name its pull.
func (w *window) leaseOf(consumerSeq int64) time.Time {
	for _, r := range w.readings {
		if r != nil && r.consumerSeq < consumerSeq {
			return r.reportedAt.Add(w.lease)
		}
	}
	return time.Time{}
}

// lacksDeliveries says whether to wait for late deliveries, and read again before calling confirm.
func (w *window) lacksDeliveries(r *consumerReading) bool {
	isBehind := r.consumerSeq != w.consumerSeq
	if w.mode == windowComplete && w.isPinned {
		return isBehind || r.missing > 0
	}
	return isBehind && !w.isEmpty()
}

// confirm applies the consumer's state, and renews the lease. It returns the started changes that are no longer
// this replica's, and the stream sequence numbers to reject so that JetStream delivers them again.
func (w *window) confirm(r *consumerReading, now time.Time) (disowned []*entry, recalled []int64) {
	// No progress report takes a message out of the queue for redelivery.
	isOverdue := !w.isEmpty() && now.Sub(w.leasedUntil) >= w.lease/2
	w.readings[0], w.readings[1] = r, w.readings[0]
	w.leasedUntil, w.isInterrupted = r.reportedAt.Add(w.lease), false
	w.isPinned, w.pinnedUntil = r.isPinned(), r.askedAt.Add(pinTimeout)
	if w.pin != r.pin {
		w.pin = ""
	}
	w.hasGap = w.hasGap || r.consumerSeq != w.consumerSeq
	if isLost := w.hasGap && (isOverdue || !w.isPinned); isLost || r.consumerSeq < w.consumerSeq {
		return w.disown(), nil
	}
	if isOverdue && w.isPinned {
		w.mode, w.claim = windowDraining, nil
	}
	recalled = w.testClaim(r)
	switch {
	case w.mode == windowReclaiming:
		recalled = w.continueReclaiming(r)
	case w.hasGap, w.mode == windowComplete && r.missing > 0:
		w.mode = windowDraining
	case w.mode == windowCollecting:
		w.continueCollecting(r)
	}
	if w.mode == windowComplete && w.isPinned {
		w.claim = &claim{consumerSeq: w.consumerSeq, seq: r.deliveredSeq, pin: w.pin, reportedAt: r.reportedAt}
	}
	if !now.Before(w.pinnedUntil) {
		return nil, nil
	}
	return nil, recalled
}

func (w *window) continueCollecting(r *consumerReading) {
	// A new leader redelivers messages early, so their former owner may still acknowledge them.
	// Each of those would hide a missing message from the count.
	redelivered := filtered(w.entries, func(e *entry) bool { return e.earlierDeliveries > 0 })
	if len(redelivered) > 0 && w.redeliveriesDue == 0 {
		w.redeliveriesDue = len(redelivered) + r.missing
	}
	if r.missing > 0 {
		return
	}
	isMiscounted := len(redelivered) > 0 &&
		(len(redelivered) < w.redeliveriesDue || slices.ContainsFunc(redelivered, r.hasPassed))
	if r.missing < 0 || (isMiscounted && w.isPinned) {
		w.mode = windowDraining
	} else {
		w.complete()
	}
}

func (w *window) complete() {
	w.mode, w.hasGap = windowComplete, false
	slices.SortFunc(w.entries, inStreamOrder)
	w.skipHandled()
}

// disown forgets all entries, and returns those that were started.
func (w *window) disown() []*entry {
	started := filtered(w.clear(), func(e *entry) bool { return e.state == entryRunning || e.state == entryDone })
	if len(started) > 0 {
		w.disowned = map[int64]*entry{}
	}
	for _, e := range started {
		w.disowned[e.seq] = e
	}
	return started
}

// skipHandled finds the disowned changes that were handled here, and have come straight back. It needs
// a complete window: once a change is repeated, the document's later changes must be repeated too.
func (w *window) skipHandled() {
	repeated := map[string]bool{}
	for _, e := range w.entries {
		earlier := w.disowned[e.seq]
		isHandled := earlier != nil && earlier.state == entryDone &&
			earlier.stored().Equal(e.stored()) && e.earlierDeliveries == earlier.deliveries()
		if isHandled && !e.isAmong(repeated) {
			e.state = entryDone
		} else {
			e.addTo(repeated)
		}
	}
	w.disowned = nil
}

// interrupt suspends the lease until the next confirm, because a server may have restarted.
func (w *window) interrupt() { w.isInterrupted = true }

func (w *window) isLeased(now time.Time) bool { return now.Before(w.leasedUntil) && !w.isInterrupted }

func (w *window) notePull(now time.Time) {
	if now.Before(w.pinnedUntil) {
		w.pinnedUntil = now.Add(pinTimeout)
	}
}

func (w *window) mayStart(now time.Time) bool {
	hasStalled := w.isPinned && !now.Before(w.pinnedUntil)
	return w.mode == windowComplete && w.isLeased(now) && !hasStalled
}

func (w *window) remove(entries ...*entry) {
	for _, e := range entries {
		if e.isHeld {
			e.isHeld = false
			w.sizeBytes -= len(e.Data())
			delete(w.bySeq, e.seq)
		}
	}
	w.entries = slices.DeleteFunc(w.entries, func(e *entry) bool { return !e.isHeld })
}

// clear forgets all entries, and returns them in stream order.
func (w *window) clear() []*entry {
	if w.hasGap && !w.isClaimedPin(w.pin) {
		w.pin = "" // another replica may have reclaimed it
	}
	entries := slices.SortedFunc(slices.Values(w.entries), inStreamOrder)
	w.remove(entries...)
	w.mode, w.claim = windowCollecting, nil
	return entries
}

func (w *window) isClaimedPin(pin string) bool {
	return pin != "" && w.claim != nil && pin == w.claim.pin && pin != w.sharedPin
}

// testClaim, at the first gap, either ends the claim or returns the deliveries to recall.
func (w *window) testClaim(r *consumerReading) []int64 {
	c := w.claim
	if c == nil || c.hasSurvivedGap || r.consumerSeq == c.consumerSeq {
		return nil
	}
	held := filtered(w.entries, func(e *entry) bool { return !r.hasPassed(e) && e.seq <= c.seq })
	// Another window can only have been complete with the pin and a delivery of every message.
	c.hasSurvivedGap = w.isClaimedPin(r.pin) ||
		(len(held) > 0 && r.consumerSeq-c.consumerSeq < int64(r.unacknowledged)) ||
		slices.ContainsFunc(held, func(e *entry) bool { return e.isRunning() && e.receivedAt.Before(c.reportedAt) })
	if c.hasSurvivedGap {
		return w.missed(r)
	}
	w.claim = nil
	return nil
}

func (w *window) missed(r *consumerReading) (seqs []int64) {
	for seq := max(w.claim.seq, r.deliveredSeq-maxRecalled) + 1; seq <= r.deliveredSeq; seq++ {
		if w.bySeq[seq] == nil {
			seqs = append(seqs, seq)
		}
	}
	return seqs
}

// reclaim tries to complete a draining window again, and says whether that has begun.
func (w *window) reclaim(now time.Time) bool {
	if w.claim != nil && w.isLeased(now) && len(w.nextAcknowledgements(now)) == 0 {
		w.mode = windowReclaiming
	}
	return w.mode == windowReclaiming
}

// continueReclaiming adopts the pin of the other replica, which gives it up when it sees a gap.
func (w *window) continueReclaiming(r *consumerReading) []int64 {
	isRunning := slices.ContainsFunc(w.entries, (*entry).isRunning)
	if w.claim == nil || !isRunning || r.missing < 0 || slices.ContainsFunc(w.entries, r.hasPassed) {
		w.mode, w.claim = windowDraining, nil
		return nil
	}
	if r.pin != w.pin {
		w.pin, w.sharedPin = r.pin, r.pin
	}
	switch {
	case r.missing > 0:
		return w.missed(r)
	case r.consumerSeq != w.consumerSeq: // the other replica hasn't seen a gap yet
		if waiting := filtered(w.entries, (*entry).isWaiting); len(waiting) > 0 {
			return []int64{slices.MaxFunc(waiting, inStreamOrder).seq}
		}
	default:
		w.complete()
	}
	return nil
}

// noteFailure must be called for the newest of the entries that have lost roleNew.
func (w *window) noteFailure(e *entry) { w.lastFailedSeq = max(w.lastFailedSeq, e.seq) }

func (w *window) mayHaveFailures() bool { return w.lastFailedSeq > 0 }

// failedHeads returns the failed changes that wait for nothing but their backoff, if mayStart. There
// are none without a pin.
func (w *window) failedHeads() (heads []*entry) {
	if !w.mayHaveFailures() || !w.isPinned {
		return nil
	}
	seen, mayOvertake, endSeq := map[string]bool{}, true, w.lastFailedSeq
	w.lastFailedSeq = 0
	for _, e := range w.entries {
		if e.seq > endSeq {
			break
		}
		if e.role() != roleNew {
			w.lastFailedSeq = e.seq
			isNext := mayOvertake && !e.isAmong(seen)
			if e.key == "" || e.boundary != "" {
				isNext = w.mayStartEvent(e)
			}
			if isNext && e.isWaiting() {
				heads = append(heads, e)
			}
		}
		mayOvertake = mayOvertake && w.isKeyed && !w.isBarrier(e)
		e.addTo(seen)
	}
	return heads
}

// front has the changes at the beginning of a window that can't start, and whose keys block later ones.
//
// Searches for batches share a front, or their cost would grow with the square of the concurrency.
// A front is outdated as soon as one of its changes fails or leaves the window.
type front struct {
	keys   map[string]bool
	length int
}

// extend adds a window's changes up to the first one that may start or is a barrier.
func (f *front) extend(entries []*entry) {
	if f.keys == nil { // a map that grows would take a sixth of a worker's CPU
		f.keys = make(map[string]bool, 1+slices.IndexFunc(entries, (*entry).isWaiting))
	}
	for _, e := range entries[f.length:] {
		if e.key == "" || e.boundary != "" || (e.isWaiting() && !e.isAmong(f.keys)) {
			return
		}
		e.addTo(f.keys)
		f.length++
	}
}

// nextBatch returns the oldest changes with these roles that one call may take, if mayStart.
func (w *window) nextBatch(now time.Time, f *front, fromSeq int64, roles ...role) (batch []*entry) {
	if !slices.ContainsFunc(w.entries[f.length:], (*entry).isWaiting) {
		return nil
	}
	if w.isKeyed {
		f.extend(w.entries)
	}
	blocked, limit := map[string]bool{}, len(w.entries)
	for _, e := range w.entries[f.length:] {
		isDue := e.isWaiting() && !e.retryAt.After(now)
		switch isReady := isDue && e.seq >= fromSeq && slices.Contains(roles, e.role()); {
		case (e.key == "" || e.boundary != "") && isReady && w.mayStartEvent(e):
			if batch == nil {
				return []*entry{e}
			}
			return batch
		case w.isBarrier(e):
			return batch
		case e.boundary != "":
			e.addTo(blocked)
		case isReady && !e.isAmong(f.keys) && !e.isAmong(blocked) && len(batch) < e.batchLimit():
			if batch, limit = append(batch, e), min(limit, e.batchLimit()); len(batch) >= limit {
				return batch
			}
		case w.isKeyed:
			e.addTo(blocked)
		default:
			return batch
		}
	}
	return batch
}

// isBarrier says whether no later change may start.
func (w *window) isBarrier(e *entry) bool {
	switch {
	case e.boundary != endBoundary:
		return e.key == ""
	case e.isShared:
		return !e.isPassed
	}
	return !w.waitsForFailure(e)
}

func (w *window) isFirst(e *entry) bool { return len(w.entries) > 0 && w.entries[0] == e }

func (w *window) waitsForFailure(end *entry) bool {
	return slices.ContainsFunc(w.entries, func(e *entry) bool {
		return e.seq < end.seq && e.failures > 0 && e.state != entryDone
	})
}

// isOvertaken says whether a later change has a call, which may be that of OnGiveUp.
func (w *window) isOvertaken(end *entry) bool {
	return slices.ContainsFunc(w.entries, func(e *entry) bool {
		return e.seq > end.seq && !e.isWaiting() && e.state != entryDone
	})
}

// mayStartEvent decides for an event without a document. A shared one then waits for other partitions.
func (w *window) mayStartEvent(event *entry) bool {
	switch {
	case event.boundary != endBoundary:
		return w.isFirst(event) || w.mayPassFailures(event)
	case event.isShared && w.waitsForFailure(event): // to tell the other partitions
		return w.entries[slices.IndexFunc(w.entries, func(e *entry) bool { return e.boundary != "" })] == event
	}
	return w.isFirst(event) && !w.isOvertaken(event)
}

// mayPassFailures says whether this is a snapshot's begin, and all before it waits for a failure.
func (w *window) mayPassFailures(begin *entry) bool {
	if begin.boundary != beginBoundary {
		return false
	}
	heldUp := map[string]bool{}
	for _, e := range w.entries[:slices.Index(w.entries, begin)] {
		isEnd := e.boundary == endBoundary
		isHeldUp := e.failures > 0 || e.isAmong(heldUp) || isEnd
		if w.isBarrier(e) || !isHeldUp || (isEnd && e.collection == begin.collection) {
			return false
		}
		e.addTo(heldUp)
	}
	return true
}

// isSuperseded says whether a later snapshot has begun while this end lets changes pass.
func (w *window) isSuperseded(end *entry) bool {
	return !w.isBarrier(end) && slices.ContainsFunc(w.entries, func(e *entry) bool {
		return e.boundary == beginBoundary && e.collection == end.collection && e.seq > end.seq
	})
}

// skipSupersededEnds leaves a shared end to partition 0, while that waits for the other partitions.
func (w *window) skipSupersededEnds() {
	for _, e := range w.entries {
		if e.boundary == endBoundary && !e.isShared && w.isSuperseded(e) {
			e.state = entryDone
		}
	}
}

// nextAcknowledgements returns the handled changes to acknowledge at once, each document's in their order.
func (w *window) nextAcknowledgements(now time.Time) []*entry {
	// While the messages are counted, an acknowledgement in flight would falsify the count.
	if w.mode == windowCollecting || w.mode == windowReclaiming || !w.isLeased(now) {
		return nil
	}
	if w.mayHaveFailures() && w.mode == windowComplete {
		w.skipSupersededEnds()
	}
	end := len(w.entries)
	for end > 0 && w.entries[end-1].state != entryDone {
		end--
	}
	var handled []*entry
	blocked, seen := map[string]bool{}, map[string]bool{}
	newest := map[string]*entry{} // of each key that has several changes
	for _, e := range w.entries[:end] {
		if e.state != entryDone || e.isAmong(blocked) {
			e.addTo(blocked)
			continue
		}
		if seen[e.key] {
			newest[e.key] = e
		}
		if e.orderKey != "" && seen[e.orderKey] {
			newest[e.orderKey] = e
		}
		e.addTo(seen)
		handled = append(handled, e)
	}
	return slices.DeleteFunc(handled, func(e *entry) bool { return newest[e.key] == e || newest[e.orderKey] == e })
}
