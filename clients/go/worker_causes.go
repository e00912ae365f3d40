// Reads what a handler's error says about its cause. No I/O.

package mnc

import (
	"errors"
	"time"
)

// cause is zero for an ordinary error.
type cause struct {
	isRateLimit, isPermanent bool
	wait                     time.Duration // the time of a rate limit; 0 if it has no usable time
}

// causeOf looks through wrapped and joined errors. If one of the two errors wraps the other, the outer
// one applies. After a timeout, neither does: a handler may have mistaken its cancellation for the cause.
func causeOf(err error) (found cause) {
	if errors.Is(err, errTimeout) {
		return cause{}
	}
	found.add(err)
	return found
}

func (c *cause) add(err error) {
	switch err := err.(type) {
	case *RateLimitError:
		if err != nil {
			c.isRateLimit, c.wait = true, max(c.wait, err.RetryAfter)
		}
	case *PermanentError:
		c.isPermanent = c.isPermanent || err != nil
	case interface{ Unwrap() error }:
		c.add(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, each := range err.Unwrap() {
			c.add(each)
		}
	}
}
