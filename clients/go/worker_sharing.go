// Spreads the pins of a worker's partitions evenly over its replicas.
//
// Replicas know each other only as waiting pulls. A replica's share is the number of partitions that
// have had a message, divided by the number of replicas. With more than its share, rounded up, a
// replica drains a window as it does at a shutdown, so the order never depends on this file.
//
// Rounding up can leave a replica without work: three may hold 2, 2 and 0 partitions. So a replica
// with less than its share, rounded down, asks for a partition by noting that partition's pin. The
// pin's owner then rounds down too. The request ends with the pin.

package mnc

import (
	"context"
	"math"
	"slices"
	"time"
)

const wantedNote = "mnc.wanted"

// sharing decides which partitions one replica leaves or asks for.
type sharing struct {
	*replica
	shortSince time.Time // zero if the replica has its share, or has just asked
}

// balance leaves or asks for a partition whose state has just been read.
func (s *sharing) balance(ctx context.Context, a *api, p *partition) error {
	// A replica that has left a partition doesn't show there for a while.
	busiest := slices.MaxFunc(s.partitions, func(a, b *partition) int { return a.state.waitingPulls - b.state.waitingPulls })
	if !p.window.hasPartition() {
		return s.askIfShort(ctx, a, p, busiest.state.waitingPulls)
	}
	waitingHere := p.state.waitingPulls - p.standbys.ownPulls()
	if waitingHere <= 0 || !s.isSurplus(p, busiest.state.waitingPulls) {
		return nil
	}
	stillWaiting, err := busiest.standbys.count(ctx, a)
	if others := max(stillWaiting, waitingHere); err == nil && s.isSurplus(p, others) {
		p.window.leave()
		// JetStream pins any replica, so each of the others may have to pass it on.
		p.standbys.giveTurn(time.Duration(others) * minRest)
	}
	return err
}

func (s *sharing) used() []*partition {
	return filtered(s.partitions, func(p *partition) bool { return p.state.consumerSeq > 0 })
}

func (s *sharing) share(others int, round func(float64) float64) int {
	return int(round(float64(len(s.used())) / float64(others+1)))
}

func (s *sharing) isSurplus(p *partition, others int) bool {
	held := filtered(s.partitions, func(p *partition) bool { return p.window.hasPartition() && p.window.mode == windowComplete })
	if !slices.Contains(held, p) || p.attempts.mayHang() {
		return false
	}
	if p.window.pin != "" && p.state.config.Metadata[wantedNote] == p.window.pin {
		return len(held) > max(s.share(others, math.Floor), 1)
	}
	isQuick := func(p *partition) bool { return !p.attempts.hasSlowCall() }
	drainsFirst := isQuick(p) || !slices.ContainsFunc(held, isQuick)
	return drainsFirst && len(held) > s.share(others, math.Ceil)
}

func (s *sharing) askIfShort(ctx context.Context, a *api, p *partition, others int) (err error) {
	isSettled := !slices.ContainsFunc(s.used(), func(p *partition) bool { return p.state.pin == "" })
	held := len(filtered(s.windows, (*window).hasPartition))
	if others == 0 || !isSettled || held >= s.share(others, math.Floor) {
		s.shortSince = time.Time{}
		return nil
	}
	if s.shortSince.IsZero() {
		s.shortSince = time.Now()
	}
	// Within this time, all replicas have compared their pins with their share.
	isDue, pin := time.Since(s.shortSince) >= s.group.ackWait/4, p.state.pin
	if isDue && pin != "" && pin != p.state.config.Metadata[wantedNote] && !p.standbys.haveTurn() {
		s.shortSince = time.Time{}
		s.unlocked(func() { _, err = p.consumer.note(ctx, a, wantedNote, func(*consumerState) string { return pin }) })
	}
	return err
}
