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
	rest                           time.Duration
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
	var others int
	s.unlocked(func() {
		s.guard(s.group.retry(s.running, func(ctx context.Context, a *api) (err error) {
			s.locked(func() { others, err = s.count(ctx, a) })
			return err
		}))
	})
	return others > 0
}

func (s *standbys) count(ctx context.Context, a *api) (_ int, err error) {
	var state *consumerState
	ownPulls := s.ownPulls()
	if s.unlocked(func() { state, err = s.consumer.read(ctx, a) }); err != nil {
		return 0, err
	}
	return state.waitingPulls - max(ownPulls, s.ownPulls()), nil
}

// haveTurn says whether this replica rests: it doesn't pull, so that the others get the changes.
func (s *standbys) haveTurn() bool { return time.Now().Before(s.restsUntil) }

func (s *standbys) giveTurn(rest time.Duration) {
	s.activeAt = time.Now()
	s.rest, s.restsUntil = rest, s.activeAt.Add(rest)
}

// postponeTurn counts a rest from now, because the others can't begin while this replica's calls run.
func (s *standbys) postponeTurn() {
	if s.haveTurn() {
		s.restsUntil = time.Now().Add(s.rest)
	}
}

// observe ends the rest if the others have gone.
func (s *standbys) observe(state *consumerState) {
	if state.waitingPulls > 0 || state.consumerSeq != s.consumerSeq {
		s.activeAt, s.consumerSeq = time.Now(), state.consumerSeq
	} else if time.Since(s.activeAt) >= minRest {
		s.restsUntil = time.Time{}
	}
}
