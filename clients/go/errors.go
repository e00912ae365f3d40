// The errors of the client: first those that callers handle or return, then those of requests to JetStream.

package mnc

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

var (
	// ErrChangesLost means that messages after the position may be gone: expired, purged, or lost
	// with the stream.
	ErrChangesLost = errors.New("the stream may lack changes after the position " +
		"(start without a position, and run `mnc snapshot` for the collection)")
	// ErrHistoryIncomplete means that the consumer asked for the complete history, and the stream
	// may lack its beginning. It also matches ErrChangesLost.
	ErrHistoryIncomplete = fmt.Errorf("the history is incomplete "+
		"(start without Complete, and run `mnc snapshot` for the collection)%.0w", // omits that text
		ErrChangesLost)
	// ErrPermissionDenied means that the NATS user lacks a permission. The error names the subject.
	ErrPermissionDenied = errors.New("the NATS user lacks a permission (see docs/permissions.md)")
	// ErrDamagedPayload means that a large payload is missing from the object store, or differs
	// from what was published.
	ErrDamagedPayload = errors.New("a large payload is damaged " +
		"(skip this message with ReturnUnreadable, and run `mnc snapshot` for the collection)")
	// ErrNoDocument means that a message lacks the document or its id, because of the connector's settings.
	ErrNoDocument = errors.New("a message lacks its document")

	// errAgain never reaches the caller: the attempt is repeated.
	errAgain = errors.New("there is no result yet")
)

// RateLimitError tells a worker that the destination wants it to wait. A handler may also wrap it.
//
//	return &mnc.RateLimitError{RetryAfter: 30 * time.Second}
//
// The call uses no attempt. The whole replica starts no call for RetryAfter, but at most for an hour,
// and then continues with the oldest change.
type RateLimitError struct {
	// RetryAfter is the pause. Unless it is positive, the pause grows like the backoff until a call succeeds.
	RetryAfter time.Duration
	// Err is the optional cause.
	Err error
}

func (e *RateLimitError) Error() string {
	return withCause("the destination has a rate limit", e.Unwrap())
}

// Unwrap returns Err.
func (e *RateLimitError) Unwrap() error { return cmp.Or(e, new(RateLimitError)).Err }

// PermanentError tells a worker that no retry can help a change. A handler may also wrap it.
//
//	return &mnc.PermanentError{Err: err}
//
// The change goes to OnGiveUp at once; without that option, the worker ends. A batch is first halved
// until the change is alone.
type PermanentError struct {
	// Err is the optional cause.
	Err error
}

func (e *PermanentError) Error() string { return withCause("no retry can help the change", e.Unwrap()) }

// Unwrap returns Err.
func (e *PermanentError) Unwrap() error { return cmp.Or(e, new(PermanentError)).Err }

func withCause(text string, cause error) string {
	if cause == nil {
		return text
	}
	return text + ": " + cause.Error()
}

// workLost omits the text of ErrChangesLost, whose remedy is for followers.
func workLost(problem string) error {
	return fmt.Errorf("%s: see docs/workers.md#lost-changes%.0w", problem, ErrChangesLost)
}

// unavailable is a failure that another attempt, with a new consumer, can fix.
type unavailable string

func (u unavailable) Error() string { return string(u) }

const (
	errNoResponders = unavailable("no server offers JetStream")
	errDisconnected = unavailable("the connection to NATS was lost")
	errSilence      = unavailable("JetStream doesn't answer")
)

// These are the server's error codes that the package jetstream lacks.
const (
	noTier          jetstream.ErrorCode = 10120
	windowTooLarge  jetstream.ErrorCode = 10121
	tooManyReplicas jetstream.ErrorCode = 10126
	inactiveTooLong jetstream.ErrorCode = 10153
)

func isNotFound(err error) bool {
	var apiError *jetstream.APIError
	return errors.As(err, &apiError) && apiError.Code == 404
}

func hasCode(err error, code jetstream.ErrorCode) bool {
	answer, isAnswer := err.(*jetstream.APIError)
	return isAnswer && answer.ErrorCode == code
}

func warnf(format string, values ...any) { slog.Warn("mnc: " + fmt.Sprintf(format, values...)) }

func logErrorf(format string, values ...any) { slog.Error("mnc: " + fmt.Sprintf(format, values...)) }
