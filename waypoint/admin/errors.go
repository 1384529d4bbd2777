package admin

import (
	"fmt"
	"net/http"
)

// Error is an error that a node has returned. It is the body of every response whose status is not 2xx. To test for a kind of
// error, use errors.Is with a value such as [ErrNotFound].
type Error struct {
	Condition string `json:"condition" doc:"AMQP error condition, such as amqp:not-found."`
	Message   string `json:"message" doc:"What failed, for people."`
}

// The kinds of errors, one for each HTTP status. With errors.Is, an Error matches the kind that has the same StatusCode.
var (
	ErrInvalid         = &Error{"amqp:invalid-field", "invalid request"}
	ErrUnauthenticated = &Error{"posthouse:unauthenticated", "login required"}
	ErrForbidden       = &Error{"amqp:unauthorized-access", "forbidden"}
	ErrNotFound        = &Error{"amqp:not-found", "not found"}
	ErrConflict        = &Error{"amqp:precondition-failed", "conflict"}
	ErrLimitExceeded   = &Error{"amqp:resource-limit-exceeded", "limit exceeded"}
	// ErrUnavailable means that a leader or a node did not respond. The request may have taken effect.
	ErrUnavailable = &Error{"posthouse:unavailable", "unavailable"}
)

// ConditionNotReady is the Error.Condition of a failed readiness check. Such an error matches [ErrUnavailable].
const ConditionNotReady = "posthouse:not-ready"

// Errorf returns an Error with the condition of kind and a formatted message.
func Errorf(kind *Error, format string, args ...any) error {
	return &Error{kind.Condition, fmt.Sprintf(format, args...)}
}

// Error returns the message.
func (e *Error) Error() string { return e.Message }

// Is reports whether target is an Error of the same kind.
func (e *Error) Is(target error) bool {
	t, ok := target.(*Error)
	return ok && t.StatusCode() == e.StatusCode()
}

// StatusCode returns the HTTP status that accompanies the error.
func (e *Error) StatusCode() int {
	switch e.Condition {
	case ErrUnauthenticated.Condition:
		return http.StatusUnauthorized
	case ErrForbidden.Condition:
		return http.StatusForbidden
	case ErrNotFound.Condition:
		return http.StatusNotFound
	case ErrConflict.Condition, "amqp:resource-locked", "amqp:resource-deleted":
		return http.StatusConflict
	case ErrLimitExceeded.Condition:
		return http.StatusTooManyRequests
	case ErrUnavailable.Condition, ConditionNotReady:
		return http.StatusServiceUnavailable
	}
	return http.StatusBadRequest
}
