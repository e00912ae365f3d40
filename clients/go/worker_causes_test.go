package mnc

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestCausesAreFoundInWrappedErrors(t *testing.T) {
	limit, invalid := &RateLimitError{RetryAfter: time.Minute}, &PermanentError{Err: errors.New("no address")}
	for _, each := range []struct {
		err    error
		wanted cause
	}{
		{errors.New("down"), cause{}},
		{fmt.Errorf("crm: %w", limit), cause{isRateLimit: true, wait: time.Minute}},
		{fmt.Errorf("crm: %w", invalid), cause{isPermanent: true}},
		{fmt.Errorf("crm: %v", invalid), cause{}},
		{&RateLimitError{RetryAfter: -time.Second}, cause{isRateLimit: true}},
		{&PermanentError{Err: limit}, cause{isPermanent: true}},
		{&RateLimitError{Err: invalid}, cause{isRateLimit: true}},
		{errors.Join(invalid, limit, &RateLimitError{RetryAfter: time.Second}), cause{true, true, time.Minute}},
		{errors.Join((*PermanentError)(nil), (*RateLimitError)(nil)), cause{}},
	} {
		if found := causeOf(each.err); found != each.wanted {
			t.Errorf("%q has the cause %+v", each.err, found)
		}
	}
}

func TestTimeoutIsNeverPermanent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		err := callWithin(t.Context(), time.Minute, func(ctx context.Context) error {
			<-ctx.Done()
			return &PermanentError{Err: ctx.Err()}
		})
		if causeOf(err).isPermanent {
			t.Error("a slow destination would cost the change")
		}
	})
}
