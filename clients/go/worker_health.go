// Tells a bad change from a broken replica. No I/O.
//
// A failure is the change's fault if this replica handles other changes. Otherwise the replica rests
// so that another one tries the change, and doesn't give up on the change until that has happened.

package mnc

import (
	"maps"
	"time"
)

const (
	// Longer than a pin lasts, so that another replica gets it.
	minRest = 4 * time.Second
	maxRest = 64 * time.Second
	// An earlier success is no proof for ever, because the replica may have broken since.
	trustedFailures = 5
	// How often a replica passes one change on. Without a limit, none might ever give up.
	maxPasses = 2
)

// failureHistory counts this replica's failed attempts at one change.
type failureHistory struct {
	successesBefore           int
	count, deliveries, passes int
	consumerSeq               int64 // of the last delivery that has failed
}

// health is what one replica knows about its handler, from the changes of one partition.
type health struct {
	failures   map[int64]*failureHistory // by stream sequence number
	peerSeenAt time.Time
	successes  int
	rests      int // how often the replica has rested since its last success
	streak     int // how many different changes have begun to fail since the last success
}

func (h *health) succeed() {
	h.successes++
	h.streak, h.rests = 0, 0
}

func (h *health) fail(m *message) *failureHistory {
	history := h.failures[m.seq]
	if history == nil {
		history = &failureHistory{successesBefore: h.successes}
		h.failures[m.seq] = history
		h.streak++
	}
	history.count++
	if history.consumerSeq != m.consumerSeq() {
		history.consumerSeq = m.consumerSeq()
		history.deliveries++
	}
	return history
}

func (h *health) forget(acknowledgedSeq int64) {
	maps.DeleteFunc(h.failures, func(seq int64, _ *failureHistory) bool { return seq <= acknowledgedSeq })
}

// blamesChange says whether another change has succeeded right before these failures, or since.
func (h *health) blamesChange(history *failureHistory) bool {
	return h.successes > history.successesBefore || (h.successes > 0 && h.streak <= 1 && history.count <= trustedFailures)
}

// passOn decides whether to leave a change to one of the replicas that are waiting for work.
func (h *health) passOn(history *failureHistory, standbys int) bool {
	if h.blamesChange(history) || standbys == 0 || history.passes >= maxPasses {
		return false
	}
	history.passes++
	return true
}

// mayGiveUp is false if a resting replica may still succeed at a change that isn't passed on.
func (h *health) mayGiveUp(history *failureHistory, m *message, now time.Time) bool {
	// With a pin, a handover also redelivers untried changes.
	wasTriedElsewhere := m.deliveries() > history.deliveries && (m.pin() == "" || history.passes > 0)
	isAlone := now.Sub(h.peerSeenAt) > maxRest+minRest
	return h.blamesChange(history) || wasTriedElsewhere || isAlone
}

// beginRest returns the length of the rest after an attempt that has wasted so much time.
func (h *health) beginRest(wasted time.Duration) time.Duration {
	h.rests++
	return min(max(minRest<<min(h.rests-1, 4), 10*wasted), maxRest)
}
