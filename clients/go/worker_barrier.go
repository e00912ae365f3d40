// Orders an event of the whole collection, such as a drop, with all partitions.
//
// The event reaches every partition's consumer. Partition 0 handles it once the others have finished
// their earlier changes, and they acknowledge their copies only after that.
//
// The partitions see each other's ack floors. A failing change keeps the floor from reaching a
// snapshot's boundary, so its partition leaves a note instead: partition 0 when it has acknowledged the
// boundary, and any other when it is ready for a begin.
//
// A snapshot's end may wait for a failing change in any partition. A second note, `mnc.passing`, then
// says that a partition lets later changes pass. The failing partition writes it, partition 0 follows
// that one, and the others follow partition 0. The others write their note before they check the
// reason, and keep it until those calls have ended. Partition 0 removes its own note before it reads
// theirs, and handles the end only if none is left. So one of the two sides always sees the other.

package mnc

import (
	"context"
	"slices"
	"time"
)

const boundaryNote, passingNote = "mnc.boundary", "mnc.passing"

type turn int

const (
	noTurn turn = iota // the partition has to wait, or its window has lost the event
	turnToHandle
	turnToAcknowledge
)

// needsNote says whether the ack floor can't show the other partitions that this one is at e.
func needsNote(w *window, e *entry) bool {
	return e.isShared && e.boundary != "" &&
		slices.ContainsFunc(w.entries, func(other *entry) bool { return other.seq < e.seq })
}

// barrier is one partition's wait at an event. Its methods are called without the mutex.
type barrier struct {
	*attempts
	event          *entry
	seq, busyAtSeq int64
	stamp          string
	awaited        []*durable
	wantsNote      bool
}

func newBarrier(a *attempts, e *entry) *barrier {
	b := &barrier{
		attempts: a, event: e, seq: e.seq, busyAtSeq: -1, stamp: e.stamp(),
		awaited: a.group.consumers[:1], wantsNote: a.window.isOvertaken(e),
	}
	if a.number == 0 {
		b.awaited = a.group.consumers[1:]
	}
	return b
}

// awaitTurn returns noTurn if the window loses the event.
func (b *barrier) awaitTurn(ctx context.Context, api *api) (turn, error) {
	look := b.look
	if b.event.boundary == endBoundary {
		look = b.lookAtEnd
	}
	for pause := 40 * time.Millisecond; ; pause = min(2*pause, time.Second) {
		own, err := look(ctx, api)
		if own != noTurn || err != nil {
			return own, err
		}
		var isHeld bool
		if b.locked(func() { isHeld = b.isHeldAtBarrier(b.event) }); !isHeld || sleep(ctx, pause) != nil {
			return noTurn, ctx.Err()
		}
	}
}

func (b *barrier) look(ctx context.Context, api *api) (turn, error) {
	if awaited, err := b.firstAwaited(ctx, api); awaited != nil || err != nil {
		return noTurn, err
	}
	if b.number > 0 {
		return turnToAcknowledge, nil
	}
	return turnToHandle, nil
}

func (b *barrier) lookAtEnd(ctx context.Context, api *api) (turn, error) {
	w, end, text := b.window, b.event, ""
	if b.wantsNote {
		text = b.stamp
	}
	isPermitted, err := b.group.consumers[b.number].note(ctx, api, passingNote, func(*consumerState) string { return text })
	if err != nil {
		return noTurn, err
	}
	awaited, err := b.firstAwaited(ctx, api)
	if err != nil {
		return noTurn, err
	}
	if b.number > 0 && awaited == nil {
		return turnToAcknowledge, nil
	}
	var isOvertaken, isSuperseded, isFirst bool
	b.locked(func() {
		isHeldUp := w.waitsForFailure(end) || (awaited != nil && b.isPassing(awaited))
		if end.isPassed = isHeldUp && isPermitted && text != ""; end.isPassed {
			b.scheduleAlarm.ring()
		}
		isOvertaken, isSuperseded, isFirst = w.isOvertaken(end), w.isSuperseded(end), w.isFirst(end)
		b.wantsNote = isHeldUp || (isOvertaken && b.number > 0)
	})
	if b.number == 0 && isSuperseded {
		return turnToAcknowledge, nil
	}
	if awaited != nil || text != "" || isOvertaken || !isFirst {
		return noTurn, nil
	}
	for _, other := range b.group.consumers[1:] {
		if state, err := other.read(ctx, api); err != nil || b.isPassing(state) {
			return noTurn, err
		}
	}
	return turnToHandle, nil
}

func (b *barrier) isPassing(state *consumerState) bool {
	return state.config.Metadata[passingNote] == b.stamp && state.acknowledgedSeq < b.seq
}

// firstAwaited returns the state of a partition that this one still waits for, or nil.
func (b *barrier) firstAwaited(ctx context.Context, api *api) (*consumerState, error) {
	for ; len(b.awaited) > 0; b.awaited, b.busyAtSeq = b.awaited[1:], -1 {
		state, err := b.awaited[0].read(ctx, api)
		if err != nil {
			return nil, err
		}
		if isReady, err := b.isReady(ctx, api, slices.Index(b.group.consumers, b.awaited[0]), state); !isReady {
			return state, err
		}
	}
	return nil, nil
}

func (b *barrier) isReady(ctx context.Context, api *api, other int, state *consumerState) (bool, error) {
	switch {
	case state.acknowledgedSeq >= b.seq, state.deliveredSeq > b.seq && !state.isPinned(),
		state.config.Metadata[boundaryNote] == b.stamp:
		return true, nil
	case other == 0 || state.deliveredSeq < b.seq:
		return false, nil
	case state.unacknowledged == 1:
		return true, nil
	case state.acknowledgedSeq == b.busyAtSeq:
		return false, nil
	}
	// The consumer doesn't say which messages are unacknowledged, only where they begin.
	oldest, err := api.firstAfter(ctx, b.group.asPermitted(b.group.partitions.filter(other)), state.acknowledgedSeq)
	if err != nil {
		return false, err
	}
	b.busyAtSeq = state.acknowledgedSeq
	return oldest == nil || oldest.seq > b.seq, nil
}

func (a *attempts) isHeldAtBarrier(e *entry) bool { return e.isHeld && a.window.mode == windowComplete }
