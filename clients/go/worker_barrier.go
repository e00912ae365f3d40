// Orders an event of the whole collection, such as a drop, with all partitions.
//
// The event reaches every partition's consumer. Partition 0 handles it once the others have finished
// their earlier changes, and they acknowledge their copies only after that. The others don't wait at
// a snapshot's end, which later changes may pass.
//
// The partitions see each other's ack floors. A failing change keeps the floor from reaching a
// snapshot's begin, so its partition leaves a note instead: partition 0 when it has acknowledged the
// begin, and any other when it is ready for it.

package mnc

import (
	"context"
	"slices"
	"time"
)

const boundaryNote = "mnc.boundary"

type turn int

const (
	noTurn turn = iota // the window has lost the event
	turnToHandle
	turnToAcknowledge
)

// needsNote says whether the ack floor can't show the other partitions that this one is at e.
func needsNote(w *window, e *entry) bool {
	return e.isShared && e.boundary == beginBoundary &&
		slices.ContainsFunc(w.entries, func(other *entry) bool { return other.seq < e.seq })
}

// awaitTurn waits for this partition's turn at an event. It is called without the mutex.
func (a *attempts) awaitTurn(ctx context.Context, api *api, e *entry) (turn, error) {
	var seq int64
	var stamp string
	a.locked(func() { seq, stamp = e.seq, e.stamp() })
	g, other, end, own := a.group, 0, 1, turnToAcknowledge
	if a.number == 0 {
		other, end, own = 1, g.partitions.count, turnToHandle
	} else if e.boundary == endBoundary {
		return turnToAcknowledge, nil
	}
	pause, busyAtSeq := 20*time.Millisecond, int64(-1)
	for other < end {
		state, err := g.consumers[other].read(ctx, api)
		if err != nil {
			return noTurn, err
		}
		note := state.config.Metadata[boundaryNote]
		isReady := state.acknowledgedSeq >= seq || (state.deliveredSeq > seq && !state.isPinned()) || note == stamp
		switch {
		case isReady || other == 0 || state.deliveredSeq < seq:
		case state.unacknowledged == 1:
			isReady = true
		case state.acknowledgedSeq != busyAtSeq:
			// The consumer doesn't say which messages are unacknowledged, only where they begin.
			busyAtSeq = state.acknowledgedSeq
			oldest, err := api.firstAfter(ctx, g.asPermitted(g.partitions.filter(other)), busyAtSeq)
			if err != nil {
				return noTurn, err
			}
			isReady = oldest == nil || oldest.seq > seq
		}
		if isReady {
			other, busyAtSeq = other+1, -1
			continue
		}
		var isHeld, isSuperseded bool
		a.locked(func() {
			isHeld = a.isHeldAtBarrier(e)
			isSuperseded = e.boundary == endBoundary &&
				slices.ContainsFunc(a.window.laterBegins(e), func(begin *entry) bool { return begin.stamp() == note })
		})
		if isSuperseded {
			return turnToAcknowledge, nil
		}
		pause = min(2*pause, time.Second)
		if !isHeld || sleep(ctx, pause) != nil {
			return noTurn, ctx.Err()
		}
	}
	return own, nil
}

func (a *attempts) isHeldAtBarrier(e *entry) bool { return e.isHeld && a.window.mode == windowComplete }
