// Finds out whether another replica is waiting for a partition, and leaves the partition to it.

package mnc

import (
	"context"
	"sync"
	"time"
)

const (
	// Time for another replica that is between two pulls.
	secondLook   = 100 * time.Millisecond
	lookInterval = time.Second
)

// standbys are the other replicas of one consumer, which show only as its waiting pulls.
type standbys struct {
	*replica
	consumer *durable
	looking  sync.Mutex // taken before the replica's mutex

	isPulling bool
	// A pull that has failed here may wait at the consumer until then, because its inbox lasts.
	abandonedUntil                 time.Time
	wereWaiting                    bool
	lookedAt, activeAt, restsUntil time.Time
	consumerSeq                    int64
}

// ownPulls says how many of the consumer's waiting pulls may be this replica's.
func (s *standbys) ownPulls() (count int) {
	if s.isPulling {
		count++
	}
	if time.Now().Before(s.abandonedUntil) {
		count++
	}
	return count
}

// areWaiting asks the consumer, at most once a second. It waits while NATS is unavailable, and returns
// false at a shutdown.
func (s *standbys) areWaiting() bool {
	s.unlocked(s.looking.Lock)
	defer s.looking.Unlock()
	if time.Since(s.lookedAt) >= lookInterval {
		s.wereWaiting = s.look() || (s.pause(secondLook) && s.look())
		s.lookedAt = time.Now()
	}
	return s.wereWaiting
}

func (s *standbys) look() bool {
	var state *consumerState
	ownPulls := s.ownPulls()
	s.unlocked(func() {
		s.guard(s.group.retry(s.running, func(ctx context.Context, a *api) (err error) {
			state, err = s.consumer.read(ctx, a)
			return err
		}))
	})
	return state != nil && state.waitingPulls > max(ownPulls, s.ownPulls())
}

// haveTurn says whether this replica rests: it doesn't pull, so that the others get the changes.
func (s *standbys) haveTurn() bool { return time.Now().Before(s.restsUntil) }

func (s *standbys) giveTurn(rest time.Duration) {
	s.activeAt = time.Now()
	s.restsUntil = s.activeAt.Add(rest)
}

// observe ends the rest if the others have gone.
func (s *standbys) observe(state *consumerState) {
	if state.waitingPulls > 0 || state.consumerSeq != s.consumerSeq {
		s.activeAt, s.consumerSeq = time.Now(), state.consumerSeq
	} else if time.Since(s.activeAt) >= minRest {
		s.restsUntil = time.Time{}
	}
}
