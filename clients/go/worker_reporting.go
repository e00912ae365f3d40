// Stores a replica's report in its consumers. While all is well, this makes no request.
// Errors are ignored, because the note is optional.

package mnc

import (
	"context"
	"time"
)

// keepReporting pauses after each write, because it goes through the Raft log of a NATS cluster.
func (r *replica) keepReporting() {
	for r.pause(r.report.interval) {
		for _, p := range r.partitions {
			if !r.isStopping() && r.report.isDue(p.view(p.state), time.Now()) {
				r.unlocked(func() { _ = r.group.retry(r.running, p.writeReport) })
				r.pause(r.report.interval / 10)
			}
		}
	}
}

// inheritReport examines a window that has just become complete.
func (p *partition) inheritReport(state *consumerState) {
	failed := filtered(p.window.entries, func(e *entry) bool { return e.failures > 0 })
	p.report.inherit(p.attempts.number, seqsOf(failed), state.config.Metadata[reportNote])
}

// leaveReport writes the partition's last note, at a shutdown.
func (p *partition) leaveReport(ctx context.Context, a *api, state *consumerState) {
	p.report.renew(p.attempts.number)
	if p.report.isDue(p.view(state), time.Now()) {
		p.unlocked(func() { _ = p.writeReport(ctx, a) })
	}
}

// writeReport is called without the mutex.
func (p *partition) writeReport(ctx context.Context, a *api) error {
	_, err := p.consumer.note(ctx, a, reportNote, func(state *consumerState) string {
		p.mu.Lock()
		defer p.mu.Unlock()
		return p.report.takeNote(p.view(state), time.Now())
	})
	return err
}

func (p *partition) view(state *consumerState) reportView {
	v := reportView{
		partition: p.attempts.number, note: state.config.Metadata[reportNote], serverTime: state.serverTime,
		deliveries: state.consumerSeq, ackFloorSeq: state.acknowledgedSeq, unacknowledged: state.unacknowledged,
		pin: state.pin, ownDelivery: p.window.consumerSeq, ownPin: p.window.pin,
	}
	if p.window.mode == windowComplete {
		v.held = p.window.bySeq
	}
	if slow := p.attempts.slowCalls(p.report.slow); len(slow) > 0 {
		v.slow = []int64{slow[0].batch[0].seq, int64(len(slow[0].batch))}
	}
	if barriers := filtered(p.window.entries, p.window.isBarrier); len(barriers) > 0 {
		v.barrier = barriers[0].change.Operation
	}
	return v
}
