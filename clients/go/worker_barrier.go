// Orders an event of the whole collection, such as a drop, with all partitions.
//
// The event reaches every partition's consumer. Partition 0 handles it once the others have finished
// their earlier changes, and they acknowledge their copies only after that.

package mnc

import (
	"context"
	"time"
)

// awaitTurn waits until it is this partition's turn at the event seq. It returns false as soon as
// isHeld does.
func (g *group) awaitTurn(ctx context.Context, a *api, number int, seq int64, isHeld func() bool) (bool, error) {
	other, end := 0, 1
	if number == 0 {
		other, end = 1, g.partitions.count
	}
	pause, busyAtSeq := 20*time.Millisecond, int64(-1)
	for other < end {
		state, err := g.consumers[other].read(ctx, a)
		if err != nil {
			return false, err
		}
		isReady := state.acknowledgedSeq >= seq || (state.deliveredSeq > seq && !state.isPinned())
		switch {
		case isReady || other == 0 || state.deliveredSeq < seq:
		case state.unacknowledged == 1:
			isReady = true
		case state.acknowledgedSeq != busyAtSeq:
			// The consumer doesn't say which messages are unacknowledged, only where they begin.
			busyAtSeq = state.acknowledgedSeq
			oldest, err := a.firstAfter(ctx, g.asPermitted(g.partitions.filter(other)), busyAtSeq)
			if err != nil {
				return false, err
			}
			isReady = oldest == nil || oldest.seq > seq
		}
		if isReady {
			other, busyAtSeq = other+1, -1
			continue
		}
		pause = min(2*pause, time.Second)
		if !isHeld() || sleep(ctx, pause) != nil {
			return false, ctx.Err()
		}
	}
	return true, nil
}
