// Reads what a handler's error says about its cause, for the policy, the report and the log. No I/O.

package mnc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"reflect"
	"strings"
	"time"
)

// An error with more layers than this wraps itself, and errors.Is would never return.
const maxErrorDepth = 100_000

// failure is all that the worker reads from an error.
type failure struct {
	cause
	err       error  // for OnGiveUp and the caller of Run
	errorType string // for the report
	text      string // for the log
}

// cause is zero for an ordinary error.
type cause struct {
	isRateLimit, isPermanent bool
	wait                     time.Duration // the time of a rate limit; 0 if it has no usable time
}

// toFailure returns nil for nil. It replaces an error whose methods panic, as those of a nil pointer
// usually do, because that error would also crash whoever gets it next.
func toFailure(err error) (failed *failure) {
	if err == nil {
		return nil
	}
	failed = &failure{err: err, errorType: fmt.Sprintf("%T", err)}
	defer func() {
		if value := recover(); value != nil {
			failed.err = unreadableError(err, value)
			if failed.isPermanent {
				failed.err = &PermanentError{Err: failed.err}
			}
			failed.text = failed.err.Error()
		}
	}()
	failed.cause = causeOf(err, 0)
	failed.text = withOmittedCauses(err.Error(), err, 0)
	failed.errorType = errorType(err)
	return failed
}

func unreadableError(err error, panicValue any) error {
	if value := reflect.ValueOf(err); value.Kind() == reflect.Pointer && value.IsNil() {
		return fmt.Errorf("the error is a nil %T, which is not a nil error: return a literal nil for a success", err)
	}
	return fmt.Errorf("%v (a method of this %[1]T has panicked, perhaps because it wraps a nil pointer: %v)", err, panicValue)
}

// causeOf looks through wrapped and joined errors. If one of the two errors wraps the other, the outer
// one applies.
func causeOf(err error, depth int) (found cause) {
	switch err := err.(type) {
	case *RateLimitError:
		if err == nil {
			return cause{}
		}
		return cause{isRateLimit: true, wait: max(err.RetryAfter, 0)}
	case *PermanentError:
		return cause{isPermanent: err != nil}
	}
	for _, inner := range append(convertedByAs(err), wrappedBy(err, depth)...) {
		other := causeOf(inner, depth+1)
		found = cause{found.isRateLimit || other.isRateLimit, found.isPermanent || other.isPermanent, max(found.wait, other.wait)}
	}
	return found
}

// convertedByAs returns those of the two errors that an error's own method As yields.
func convertedByAs(err error) []error {
	converter, hasAs := err.(interface{ As(any) bool })
	if !hasAs {
		return nil
	}
	var limit *RateLimitError
	var permanent *PermanentError
	isLimit, isPermanent := converter.As(&limit), converter.As(&permanent)
	// The method may call errors.As, which also finds the inner one of the two.
	switch {
	case isLimit && isPermanent && errors.Is(permanent, limit):
		return []error{permanent}
	case isLimit && isPermanent && !errors.Is(limit, permanent):
		return []error{limit, permanent}
	case isLimit:
		return []error{limit}
	case isPermanent:
		return []error{permanent}
	}
	return nil
}

// wrappedBy returns the cause or the members of an error, which may be nil.
func wrappedBy(err error, depth int) []error {
	if depth > maxErrorDepth {
		panic("the error wraps itself")
	}
	switch err := err.(type) {
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}
	case interface{ Unwrap() []error }:
		return err.Unwrap()
	}
	return nil
}

// withOmittedCauses appends to text each error within err that text doesn't mention yet.
func withOmittedCauses(text string, err error, depth int) string {
	for _, inner := range wrappedBy(err, depth) {
		if inner == nil || inner == ErrChangesLost { // its remedy is for followers
			continue
		}
		if reason := inner.Error(); !strings.Contains(text, reason) {
			text += "; caused by " + reason
		}
		text = withOmittedCauses(text, inner, depth+1)
	}
	return text
}

// errorType names the type of an error, without the wrappers of fmt.Errorf.
func errorType(err error) string {
	if network := new(net.OpError); errors.As(err, &network) {
		return "net.OpError"
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "context.DeadlineExceeded"
	}
	name := fmt.Sprintf("%T", err)
	if name == "*fmt.wrapError" {
		return errorType(errors.Unwrap(err))
	}
	return name
}
