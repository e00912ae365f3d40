// Follows how far a partition's consumer has got, and notices where it may have skipped. No I/O.
//
// JetStream moves a consumer past removed messages without a word. A replica sees only its own
// deliveries, so it derives suspected losses from these and from the consumer's state, and
// worker_losses.go checks them against the stream.

package mnc

import (
	"fmt"
	"slices"
)

const progressNote = "mnc.progress"

type lossKind int

const (
	lossGap     lossKind = iota // this replica saw no deliveries for a range of sequence numbers
	lossBacklog                 // the backlog has shrunk by more than was delivered
	lossLink                    // link refers to a missing event
	lossTail                    // a server may have lost the stream's end, including the message of storedNs
)

// suspectedLoss is a reason to suspect that events after seq were never delivered.
type suspectedLoss struct {
	kind     lossKind
	seq      int64
	link     link
	storedNs int64
}

// foreignLink stands for the link of a message that is not an event of the worker's collections.
var foreignLink = link{events: "-"}

// progress states that the consumer has delivered all its messages up to seq, except for suspectedLosses.
type progress struct {
	suspectedLosses           []suspectedLoss
	consumerSeq, seq, backlog int64
	lastSeq, lastNs           int64 // identify the latest message that was delivered here
	preexistingSeq            int64
	unseenSeq                 int64            // events up to here may have gone to other replicas
	lastEvents                map[string]int64 // each collection's last delivered event since unseenSeq, by subject filter
	isExact                   bool
}

// notedProgress returns what a replica has left at its shutdown, or nil if that is outdated.
func notedProgress(state *consumerState) *progress {
	var p progress
	_, err := fmt.Sscan(state.config.Metadata[progressNote], &p.consumerSeq, &p.seq, &p.backlog, &p.lastSeq, &p.lastNs)
	if err != nil || p.consumerSeq != state.consumerSeq {
		return nil
	}
	return &p
}

func newProgress(state *consumerState, all []*consumerState, preexistingSeq int64) *progress {
	p := notedProgress(state)
	if p == nil {
		p = &progress{seq: state.deliveredSeq, backlog: state.undelivered}
	}
	p.preexistingSeq, p.lastEvents = preexistingSeq, map[string]int64{}
	if p.seq < p.lastSeq { // the replica returned messages, or ended before a check
		p.suspectedLosses = []suspectedLoss{{kind: lossBacklog, seq: p.seq}}
	}
	p.jump(state.consumerSeq, max(p.seq, p.lastSeq))
	seq := p.seq
	for _, other := range all { // a quiet partition's own numbers may be far older than the worker's last run
		if notedProgress(other) == nil {
			seq = max(seq, other.deliveredSeq)
		}
	}
	p.suspectedLosses = append(p.suspectedLosses, suspectedLoss{kind: lossGap, seq: seq})
	return p
}

// note returns the text for the next replica, which finds unchecked suspected losses again.
// unhandledSeq is the oldest message that was delivered but not handled, or 0.
func (p *progress) note(unhandledSeq int64) string {
	seq := p.seq
	if unhandledSeq > 0 {
		seq = unhandledSeq - 1
	}
	for _, suspected := range p.suspectedLosses {
		if suspected.kind != lossTail {
			seq = min(seq, suspected.seq)
		}
	}
	return fmt.Sprint(p.consumerSeq, seq, p.backlog, p.lastSeq, p.lastNs)
}

// jump continues after deliveries that this replica hasn't seen.
func (p *progress) jump(consumerSeq, seq int64) {
	p.consumerSeq, p.seq, p.unseenSeq, p.isExact = consumerSeq, seq, seq, true
	clear(p.lastEvents)
}

func (p *progress) count(consumerSeq, backlog int64) {
	isOfBacklog := func(it suspectedLoss) bool { return it.kind == lossBacklog }
	if deliveries := consumerSeq - p.consumerSeq; deliveries < 0 { // the consumer was reset
		p.lastSeq, p.lastNs = 0, 0
	} else if backlog+deliveries < p.backlog && !slices.ContainsFunc(p.suspectedLosses, isOfBacklog) {
		p.suspectedLosses = append(p.suspectedLosses, suspectedLoss{kind: lossBacklog, seq: p.seq})
	}
	p.backlog = backlog
}

// deliver notes a delivery. Pass its link only if the consumer gets the whole collection.
func (p *progress) deliver(m *message, l link) {
	p.count(m.consumerSeq(), m.pending())
	switch isFirst := m.deliveries() == 1; {
	case m.consumerSeq() != p.consumerSeq+1:
		// A redelivery doesn't show how far the others have got; the consumer's state will.
		p.jump(m.consumerSeq(), m.seq)
		p.isExact = isFirst
	case isFirst && p.isExact:
		if received := max(p.lastEvents[l.events], p.unseenSeq); l.previous > max(received, p.preexistingSeq) {
			p.suspectedLosses = append(p.suspectedLosses, suspectedLoss{kind: lossLink, seq: received, link: l})
		}
	case isFirst:
		p.jump(m.consumerSeq(), m.seq)
	}
	p.consumerSeq, p.seq = m.consumerSeq(), max(p.seq, m.seq)
	if l.events == "" || len(p.lastEvents) > collectionsKept {
		p.unseenSeq = max(p.unseenSeq, m.seq)
		clear(p.lastEvents)
	} else {
		p.lastEvents[l.events] = max(p.lastEvents[l.events], m.seq)
	}
	if storedNs := m.stored().UnixNano(); storedNs >= p.lastNs {
		p.lastSeq, p.lastNs = m.seq, storedNs
	}
}

// observe notes the consumer's state. endSeq was the stream's end before that, and eventSeq an event
// for this consumer.
func (p *progress) observe(state *consumerState, endSeq, eventSeq int64, wasInterrupted bool) {
	p.count(state.consumerSeq, state.undelivered)
	if wasInterrupted && state.deliveredSeq < p.lastSeq { // the server has moved it back
		p.lastSeq, p.lastNs, p.isExact = 0, 0, false
	} else if wasInterrupted && p.lastSeq > 0 {
		p.suspectedLosses = append(p.suspectedLosses, suspectedLoss{kind: lossTail, seq: p.lastSeq, storedNs: p.lastNs})
	}
	if state.consumerSeq != p.consumerSeq || !p.isExact {
		p.jump(state.consumerSeq, state.deliveredSeq)
	}
	if state.undelivered == 0 {
		if eventSeq > p.seq {
			p.suspectedLosses = append(p.suspectedLosses, suspectedLoss{kind: lossGap, seq: p.seq})
		}
		p.seq = max(p.seq, endSeq, eventSeq)
	}
}
