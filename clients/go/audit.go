// Loss detection: a state machine without I/O or a clock, ported from the Python client.
//
// JetStream doesn't tell a consumer that messages were removed before it read them, and gaps in
// sequence numbers are normal. The audit decides which gaps are losses.
// docs/dev/loss-detection.md has its theory of operation.

package mnc

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
)

// search says what is left of the matching messages. A number is 0 if there is no such message.
type search struct {
	oldestSeq     int64
	oldestSubject string
	newerSeq      int64 // the first message that was stored later than the anchor
}

// round is a pull, and the facts that the audit has asked for since.
type round struct {
	messages []*message
	isDue    bool // whether the caller will return the position even without messages
	state    *streamState
	marker   *link
	search   *search
}

type verdictKind string

const (
	needState  verdictKind = "state"
	needMarker verdictKind = "marker"
	needSearch verdictKind = "search"
	wait       verdictKind = "wait"
	accept     verdictKind = "accept"
	reopen     verdictKind = "reopen"
	lost       verdictKind = "lost"
)

// verdict says what to do about a round.
type verdict struct {
	kind       verdictKind
	reason     string
	deliveries []delivery // with reopen, the messages before the suspected loss
}

const (
	reasonRestored  = "it has reused sequence numbers, as it does after a restore"
	reasonRecreated = "it was deleted and created again"
	reasonShort     = "messages were removed while they were waiting to be read"
	collectionsKept = 10_000
)

// audit decides whether a follower has missed a message. docs/dev/loss-detection.md has the rules.
type audit struct {
	stream, subject string
	position        position
	state           *streamState
	// The subject of the anchor or its witness, if known. A round's state must ask about it.
	anchorSubject string
	// Whether the follower may still begin anywhere, so that nothing can be lost.
	isNew                     bool
	hasAccepted, hasSuspicion bool
	lastEvents                map[string]int64 // each collection's last delivered event, by subject filter
	baseline                  int64            // the lower bound for lastEvents, and its default
	// How many messages of a new follower's backlog are due, and where that ends at most.
	backlog, backlogEnd int64
	hasBacklogGap       bool  // whether only the count can show that the backlog was complete so far
	markedSeq           int64 // up to where the marker was compared with the delivered events

	// The rest belongs to one consumer.
	opened        *streamState
	hasReadAnchor bool
	isSettled     bool // whether the consumer has passed a round
	pending       int64
	quietStates   []*streamState // the latest states since the last message, each before an empty pull
}

// newAudit takes nil for a follower without a position.
func newAudit(stream, subject string, start *position, complete bool, state *streamState) *audit {
	createdS := state.Created.Unix()
	first := *cmp.Or(start, &position{createdS: createdS, stored: time.Unix(createdS, 0)})
	return &audit{
		stream: stream, subject: subject, position: first, isNew: start == nil && !complete,
		lastEvents: map[string]int64{}, baseline: max(first.anchor, 0), markedSeq: -1,
	}
}

// open begins with a new consumer on the stream's leader, and returns its first sequence number.
func (a *audit) open(state *streamState) int64 {
	if a.isNew {
		a.position = position{createdS: state.Created.Unix(), stored: state.Now, preexistingSeq: state.State.LastSeq}
	}
	a.state, a.opened, a.quietStates = state, state, []*streamState{state}
	a.hasReadAnchor, a.isSettled, a.pending = false, false, 0
	if a.position.anchor == unknownAnchor {
		return a.position.seq + 1
	}
	return max(a.position.anchor, 1)
}

// judge returns a round's verdict, or names a fact to add to the round before the next call.
func (a *audit) judge(r *round) verdict {
	messages := a.skipDelivered(r.messages)
	switch {
	case len(r.messages) > 0 && len(messages) == 0:
		return verdict{kind: wait}
	case r.state == nil:
		if a.hasSuspicion || a.isNew || len(messages) == 0 {
			return verdict{kind: needState}
		}
	case r.state.Cluster.Leader != a.opened.Cluster.Leader || r.state.Created.Unix() != a.opened.Created.Unix():
		return verdict{kind: reopen, reason: "the stream has another leader"}
	default:
		a.state = r.state
	}
	switch {
	case len(messages) == 0:
		return a.judgeSilence(r)
	case messages[0].seq <= a.position.seq:
		return a.rewind()
	}
	return a.judgeMessages(r, messages)
}

// skipDelivered drops the anchor and the markers that a new consumer sends again.
func (a *audit) skipDelivered(messages []*message) []*message {
	p := a.position
	for index, m := range messages {
		if m.seq == p.anchor && m.stored().UnixNano() == p.anchorNs {
			a.hasReadAnchor, a.anchorSubject = true, m.Subject()
		} else if m.seq > p.seq || (m.seq >= p.anchor && !m.isTransient()) {
			return messages[index:]
		}
	}
	return nil
}

func (a *audit) judgeMessages(r *round, messages []*message) verdict {
	first := messages[0]
	var l link
	// The server's delete markers have no links, so the next event's link spans the first gap.
	isEvent := func(m *message) bool { return m.header("Nats-Marker-Reason") == "" }
	if index := slices.IndexFunc(messages, isEvent); index >= 0 {
		l = linkOf(messages[index], a.stream)
	} else if a.overtaken() != "" {
		if r.marker == nil {
			return verdict{kind: needMarker}
		}
		if a.isAnchor(*r.marker) {
			l = *r.marker
		}
	}
	if a.isNew {
		a.begin(first, l)
	}
	isEmpty := first.seq == a.position.seq+1 || a.bridges(l)
	switch {
	case a.isBroken(l) && !a.isSuperseded(first):
		return a.suspect(fmt.Sprintf("message %d was removed before it was read", l.previous))
	case a.isShort(first, isEmpty):
		return a.suspect(reasonShort)
	case !isEmpty && a.hasPendingDropped(first):
		return verdict{kind: reopen, reason: "pending messages were removed"}
	case !isEmpty || !a.isSettled:
		if v := a.examine(r, l, isEmpty); v.kind != accept {
			return v
		}
	}
	a.settle(r)
	deliveries := a.trace(messages, isEmpty)
	a.quietStates = []*streamState{a.state}
	if len(deliveries) < len(messages) {
		return verdict{reopen, "a gap needs a closer look", deliveries}
	}
	return verdict{kind: accept, deliveries: deliveries}
}

func (a *audit) judgeSilence(r *round) verdict {
	// One empty pull proves nothing: it can expire while the server is still searching.
	states := append(slices.Clone(a.quietStates[max(0, len(a.quietStates)-2):]), a.state)
	isProven, v := len(states) == 3, verdict{kind: wait}
	if isProven && a.state.State.LastSeq < a.position.seq {
		return a.rewind()
	}
	if isProven && states[0].State.LastSeq >= a.position.seq {
		v = a.passSilence(r, states[0])
	}
	if v.kind == wait || v.kind == accept {
		a.quietStates = states
	}
	return v
}

// passSilence advances the position to the end of the earlier stream, which has no message for it.
func (a *audit) passSilence(r *round, earlier *streamState) verdict {
	end := earlier.State.LastSeq
	if a.isNew {
		a.position.seq, a.position.preexistingSeq = end, end
	}
	isEmpty := end == a.position.seq
	isShort := a.backlog > 0 && end >= a.backlogEnd
	suspectsLoss := isShort || a.isOtherStream() || a.lacksAnchor() || (!isEmpty && a.overtaken() != "")
	isCheckDue := a.markedSeq < 0 || (r.isDue && a.markedSeq != end)
	if r.marker == nil && (suspectsLoss || isCheckDue) {
		return verdict{kind: needMarker}
	}
	switch l := *cmp.Or(r.marker, &link{}); {
	case l.previous > end && covers(a.subject, l.events):
		if suspectsLoss {
			return verdict{kind: wait} // that event will arrive, or a later round finds it gone
		}
	case a.isBroken(l):
		return a.suspect(fmt.Sprintf("message %d was removed before it was read", l.previous))
	case isShort && (a.hasBacklogGap || !a.isAnchor(l)):
		return a.suspect(reasonShort)
	default:
		if v := a.examine(r, l, isEmpty || a.bridges(l)); v.kind != accept {
			return v
		}
	}
	a.settle(r)
	if r.marker != nil {
		a.markedSeq = end
	}
	if isShort {
		a.backlog = 0
	}
	if earlier.Now.After(a.position.stored) {
		a.position.stored = earlier.Now
	}
	a.position.seq, a.pending = end, 0
	return verdict{kind: accept}
}

// begin starts a new follower at its first message, whatever was removed before that.
func (a *audit) begin(first *message, l link) {
	s, seq := a.state, first.seq-1
	a.position = position{
		seq: seq, createdS: s.Created.Unix(), stored: first.stored(),
		preexistingSeq: max(a.position.preexistingSeq, seq),
	}
	// The server miscounts pending messages if the oldest ones are removed as it starts.
	isExact := !s.isExpired(first.stored().Add(-time.Second)) && s.State.FirstSeq == a.opened.State.FirstSeq
	isCountable := strings.HasPrefix(a.subject, a.stream+".") && (isExact || l.events == a.subject)
	if isCountable && !s.removesSingleMessages() {
		a.backlog, a.backlogEnd = first.pending()+1, max(s.State.LastSeq, first.seq)
	}
}

// examine checks the gap after the position, which l spans.
func (a *audit) examine(r *round, l link, isEmpty bool) verdict {
	p, isOwnLink := a.position, l.events == a.subject
	switch {
	case a.isAnchor(l):
	case a.isOtherStream():
		return a.suspect(reasonRecreated)
	case isOwnLink && p.accountsFor(l.previous):
	case r.state == nil:
		return verdict{kind: needState}
	case !isEmpty && a.overtaken() != "":
		return a.suspect(a.overtaken())
	case !a.lacksAnchor():
	case r.search == nil:
		return verdict{kind: needSearch}
	case (r.search.newerSeq > 0 && r.search.newerSeq < p.anchor) || (isOwnLink && l.previous < p.anchor):
		return a.suspect(reasonRestored)
	case !isEmpty && !a.hasWitness(r):
		return a.suspect("all messages that were read are gone, as they are after a purge")
	}
	return verdict{kind: accept}
}

// trace follows a round whose first gap has passed, and advances over the messages that are safe.
func (a *audit) trace(messages []*message, isFirstGapEmpty bool) (deliveries []delivery) {
	p := &a.position
	if len(a.lastEvents) > collectionsKept {
		a.lastEvents, a.baseline = map[string]int64{}, p.anchor
	}
	for index, m := range messages {
		l, isEmpty := linkOf(m, a.stream), isFirstGapEmpty
		if index > 0 {
			isEmpty = m.seq == p.seq+1 || (l.events == a.subject && l.previous == p.anchor)
			if (a.isBroken(l) && !a.isSuperseded(m)) || (!isEmpty && a.hasPendingDropped(m)) || a.isShort(m, isEmpty) {
				break
			}
		}
		if a.backlog > 0 {
			a.hasBacklogGap = a.hasBacklogGap || !isEmpty
			if a.backlog--; m.seq > a.backlogEnd {
				a.backlog = 0
			}
		}
		p.seq, p.stored, a.pending = m.seq, m.stored(), m.pending()
		if !m.isTransient() {
			p.anchor, p.anchorNs = m.seq, m.stored().UnixNano()
			a.hasReadAnchor, a.anchorSubject = true, m.Subject()
			if isEvent := strings.HasPrefix(m.Subject(), a.stream+"."); isEvent && l.events != "" {
				a.lastEvents[l.events] = m.seq
			} else if isEvent {
				a.baseline = m.seq // it may be an event of any collection
			}
		}
		deliveries = append(deliveries, delivery{m, *p})
	}
	return deliveries
}

// settle records that the gap after the position has passed, and what became of the anchor.
func (a *audit) settle(r *round) {
	a.position.createdS = a.state.Created.Unix()
	if a.hasWitness(r) {
		a.anchorSubject = r.search.oldestSubject
	} else if r.state != nil && a.isAnchorGone() {
		a.position.anchorNs, a.anchorSubject = 0, ""
	}
	a.isSettled, a.hasAccepted, a.isNew, a.hasSuspicion = true, true, false, false
}

// suspect reports a loss only if a second consumer comes to that conclusion as well.
func (a *audit) suspect(reason string) verdict {
	if a.hasSuspicion {
		return verdict{kind: lost, reason: reason}
	}
	a.hasSuspicion = true
	return verdict{kind: reopen, reason: reason}
}

// rewind handles a stream that has changed before the position. After the anchor, that is safe.
func (a *audit) rewind() verdict {
	p := &a.position
	if a.isOtherStream() {
		return a.suspect(reasonRecreated)
	}
	if p.anchor != 0 && !a.hasReadAnchor {
		return a.suspect(reasonRestored)
	}
	if p.seq = p.anchor; p.anchorNs != 0 {
		p.stored = time.Unix(0, p.anchorNs)
	}
	return verdict{kind: reopen, reason: "the stream has changed after the last delivered message"}
}

func (a *audit) hasWitness(r *round) bool {
	return r.search != nil && r.search.oldestSeq > 0 && r.search.oldestSeq <= a.position.seq
}

func (a *audit) isAnchor(l link) bool {
	return l.events == a.subject && l.previous > 0 && l.previous == a.position.anchor
}

// isBroken says whether a link refers to an event that should have been delivered, and wasn't.
func (a *audit) isBroken(l link) bool {
	if l.previous <= a.position.preexistingSeq || !covers(a.subject, l.events) {
		return false
	}
	if l.events == a.subject {
		return l.previous > a.position.anchor
	}
	// A marker may spell the filter differently than the events do, so try every collection.
	return l.previous > max(a.lastEvents[l.events], a.baseline) &&
		!slices.Contains(slices.Collect(maps.Values(a.lastEvents)), l.previous)
}

// bridges says whether a link shows that the gap after the position has no matching event.
func (a *audit) bridges(l link) bool {
	if l.events == a.subject {
		return a.position.accountsFor(l.previous)
	}
	return covers(l.events, a.subject) && l.previous <= a.position.seq
}

// isSuperseded says whether the stream drops a document's older events when a new one arrives.
func (a *audit) isSuperseded(m *message) bool {
	key := m.header("Mnc-Id") // without it, the subject ends with the id
	isKey := func(token string) bool { return keyToToken(token) == key }
	return a.state.isCompacted() && (key == "" || slices.ContainsFunc(strings.Split(m.Subject(), "."), isKey))
}

func (a *audit) hasPendingDropped(m *message) bool {
	return m.pending()+1 < a.pending && !a.state.removesSingleMessages()
}

// isShort says whether a new follower's backlog has lost messages before this one.
func (a *audit) isShort(m *message, isEmpty bool) bool {
	if a.backlog == 0 || (isEmpty && !a.hasBacklogGap) {
		return false
	}
	return m.seq > a.backlogEnd || m.pending()+1 < a.backlog
}

// isOtherStream says whether the creation time has changed, and nothing shows that to be spurious.
func (a *audit) isOtherStream() bool {
	p, s := a.position, a.state
	if s.Created.Unix() == p.createdS || a.hasReadAnchor {
		return false
	}
	first := s.Now
	if s.State.Messages > 0 {
		first = s.State.First
	}
	beganNs := min((s.Created.Unix()+1)*int64(time.Second), first.UnixNano())
	isOlder := beganNs <= max(p.stored.UnixNano(), p.anchorNs)
	return !(isOlder && s.Created.Unix() > p.createdS)
}

func (a *audit) isAnchorGone() bool {
	if a.anchorSubject != "" && len(a.state.State.Subjects) == 0 {
		return true
	}
	return !(a.hasReadAnchor || a.isSettled || a.state.isCompacted())
}

// lacksAnchor says whether the anchor is gone although nothing routine has removed it.
func (a *audit) lacksAnchor() bool {
	p, s := a.position, a.state
	isEvicted := p.anchor < s.State.FirstSeq && !s.isCompacted()
	isDiscarded := strings.HasPrefix(a.subject, a.stream+"_deadletter.")
	isExplained := isEvicted || isDiscarded || s.isExpired(time.Unix(0, p.anchorNs))
	return p.anchorNs > 0 && s.keepsReadMessages() && !isExplained && a.isAnchorGone()
}

// overtaken returns why a limit may have removed messages after the position, or "".
func (a *audit) overtaken() string {
	p, s := a.position, a.state
	if s.isExpired(p.stored) {
		return fmt.Sprintf("the position is older than the maximum age of %g s", s.Config.MaxAge.Seconds())
	}
	// In a key-value bucket, the first message is gone whenever its key gets a new value.
	isRoutine := s.removesSingleMessages() && !s.evicts() && a.hasAccepted
	knownSeq := p.seq
	if p.anchor <= 0 {
		knownSeq = max(p.seq, p.preexistingSeq)
	}
	if s.State.FirstSeq > knownSeq+1 && !isRoutine {
		return fmt.Sprintf("a limit or a purge has removed the messages before %d", s.State.FirstSeq)
	}
	return ""
}

// linkOf returns the link of an event or a marker.
func linkOf(m *message, stream string) link {
	first, rest, _ := strings.Cut(m.Subject(), ".")
	if m.header("Nats-Stream-Source") != "" { // a copy, with other sequence numbers
		return link{}
	}
	if first == stream+"_position" {
		return publicationIn(m, stream).link
	}
	number, events, _ := strings.Cut(m.header("Mnc-Previous"), " ")
	previous, err := strconv.ParseInt(number, 10, 64)
	if err != nil || first != stream {
		return link{}
	}
	name, _, _ := strings.Cut(rest, ".")
	return link{cmp.Or(events, stream+"."+name+".>"), resolveLink(previous, m.seq)}
}
