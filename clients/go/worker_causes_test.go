package mnc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"testing"
	"time"
)

// appError has the usual methods, which panic for a nil pointer. Its text omits its cause.
type appError struct{ err error }

func (e *appError) Error() string { return "no refund" }
func (e *appError) Unwrap() error { return e.err }

// statusError is the error of an HTTP client, which converts itself.
type statusError int

func (s statusError) Error() string { return fmt.Sprint("status ", int(s)) }

func (s statusError) As(target any) bool {
	if limit, isWanted := target.(**RateLimitError); isWanted && s == 429 {
		*limit = &RateLimitError{RetryAfter: time.Second}
		return true
	}
	if permanent, isWanted := target.(**PermanentError); isWanted && s == 422 {
		*permanent = &PermanentError{Err: s}
		return true
	}
	return false
}

// errorList only reveals its members through As, as lists from before errors.Join do.
type errorList []error

func (l errorList) Error() string      { return errors.Join(l...).Error() }
func (l errorList) As(target any) bool { return errors.As(errors.Join(l...), target) }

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
		{statusError(500), cause{}},
		{statusError(422), cause{isPermanent: true}},
		{fmt.Errorf("crm: %w", statusError(429)), cause{isRateLimit: true, wait: time.Second}},
		{errorList{invalid, limit}, cause{true, true, time.Minute}},
		{errorList{&PermanentError{Err: limit}}, cause{isPermanent: true}},
		{errorList{&RateLimitError{Err: invalid}}, cause{isRateLimit: true}},
	} {
		if found := toFailure(each.err).cause; found != each.wanted {
			t.Errorf("%q has the cause %+v", each.err, found)
		}
	}
}

func TestErrorsWhoseMethodsPanicAreReplaced(t *testing.T) {
	var none *appError
	endless := new(appError)
	endless.err = endless
	for wanted, err := range map[string]error{
		"is a nil *mnc.appError":           none,
		"*fmt.wrapError has panicked":      fmt.Errorf("crm: %w", none),
		"*mnc.PermanentError has panicked": &PermanentError{Err: none},
		"wraps itself":                     endless,
	} {
		failed := toFailure(err)
		_, isPermanent := err.(*PermanentError)
		_, staysPermanent := errors.AsType[*PermanentError](failed.err)
		if !strings.Contains(failed.err.Error(), wanted) || errors.Is(failed.err, errAgain) ||
			failed.isPermanent != isPermanent || staysPermanent != isPermanent {
			t.Errorf("%+v instead of %q", failed, wanted)
		}
	}
}

func TestLogHasEachCauseOnce(t *testing.T) {
	down := errors.New("down")
	for wanted, err := range map[string]error{
		"crm: down":                              fmt.Errorf("crm: %w", down),
		"crm: no refund; caused by down":         fmt.Errorf("crm: %w", &appError{down}),
		"down\nno refund; caused by status 500":  errors.Join(down, &appError{statusError(500)}),
		"gone: see docs/workers.md#lost-changes": workLost("gone"),
	} {
		if failed := toFailure(err); failed.text != wanted || failed.err != err {
			t.Errorf("%q instead of %q", failed.text, wanted)
		}
	}
}

func TestErrorTypesLookThroughWrappers(t *testing.T) {
	for wanted, err := range map[string]error{
		"*json.SyntaxError":        fmt.Errorf("ann: %w", new(json.SyntaxError)),
		"net.OpError":              &url.Error{Err: &net.OpError{Err: errors.New("refused")}},
		"context.DeadlineExceeded": fmt.Errorf("%w%w", errGoexit, context.DeadlineExceeded),
	} {
		if found := toFailure(err).errorType; found != wanted {
			t.Errorf("found %s instead of %s", found, wanted)
		}
	}
}
