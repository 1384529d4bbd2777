package client

import (
	"context"
	"errors"
	"fmt"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// Permanent errors. Test for them with errors.Is.
var (
	// ErrClosed means that the client, publisher or consumer was closed.
	ErrClosed = errors.New("closed")
	// ErrLoginRequired means that the node requires a login, but the client has no credentials.
	ErrLoginRequired = errors.New("the node requires a login")
	// ErrLoginRefused means that the node did not accept the user, password, token or certificate.
	ErrLoginRefused = errors.New("the login was refused")
	// ErrSettled means that the delivery has already been acknowledged, retried, released or rejected.
	ErrSettled = errors.New("the delivery is already settled")
	// ErrUnrouted means that a message was rejected because its address has no queue, subscription or subscriber, and is not known
	// to be a topic. The address may be misspelled. To let the node discard such messages, see [PublisherOptions.Topic].
	ErrUnrouted = errors.New("the address has no queue, subscription or subscriber")
	// ErrStopped means that a consumer has received the number of messages in [Subscription.StopAfter].
	ErrStopped = errors.New("the consumer has received all the messages that it asked for")
)

// Temporary errors. Test for them with errors.Is.
var (
	// ErrNoConsumer means that a published message was not delivered, because the address stores nothing and no consumer took the
	// message. The AMQP outcome was "released".
	ErrNoConsumer = temporary(errors.New("no consumer took the message"))
	// ErrDeliveryLost means that a delivery could not be settled because its link has ended, for example in a failover. A stored
	// message is redelivered.
	ErrDeliveryLost = temporary(errors.New("the delivery's link has ended, so a stored message will be delivered again"))
)

// ErrOutcomeUnknown means that a message may have been stored or delivered although the publish failed. It is wrapped together
// with the cause of the failure, so test for it with errors.Is. To be able to retry without creating a duplicate, use the same
// [Message.ID] for every attempt.
var ErrOutcomeUnknown = errors.New("the message may have been stored or delivered")

// IsTemporary reports whether the operation that returned err may succeed later, without a change to the program or to
// the cluster's configuration. Examples are an outage, a timeout and a full queue. A refused login, a missing permission,
// an invalid selector and a subscription that another consumer has taken over are permanent.
func IsTemporary(err error) bool {
	// The outermost classification in the chain wins, so that summarize can overrule the errors of the individual nodes.
	if e, ok := errors.AsType[classifier](err); ok {
		return e.isTemporary()
	}
	return errors.Is(err, context.DeadlineExceeded)
}

type classifier interface {
	error
	isTemporary() bool
}

// classified is an error that is known to be temporary, or known to be permanent.
type classified struct {
	error
	temporary bool
}

func temporary(err error) error { return &classified{error: err, temporary: true} }
func permanent(err error) error { return &classified{error: err} }

func (e *classified) Unwrap() error     { return e.error }
func (e *classified) isTemporary() bool { return e.temporary }

// Error is an error that a node has sent (AMQP 2.8.14) to reject a message, or to refuse or end a link or a connection.
type Error struct {
	// Condition is the AMQP error condition, such as "amqp:unauthorized-access".
	Condition string
	// Description is a human-readable explanation.
	Description string
	// Reason says why a message was rejected, such as "limit", "disk" or "size". It can be empty.
	Reason string
	// RetryAfter is how long to wait before a retry, or 0 if the node did not suggest a delay.
	RetryAfter time.Duration
	// Info has further details, such as the "subscription" that is full. It can be nil.
	Info map[string]any
}

// Error returns the description and the condition.
func (e *Error) Error() string {
	if e.Description == "" {
		return e.Condition
	}
	return fmt.Sprintf("%s (%s)", e.Description, e.Condition)
}

// Is reports whether target is [ErrUnrouted], and e is such a rejection.
func (e *Error) Is(target error) bool {
	return target == ErrUnrouted && e != nil && e.Reason == "unrouted"
}

func (e *Error) isTemporary() bool {
	if e == nil {
		return false
	}
	switch amqp.Symbol(e.Condition) {
	case amqp.ErrCondConnectionForced, amqp.ErrCondDetachForced, amqp.ErrCondInternalError:
		return true
	case amqp.ErrCondResourceLimitExceeded:
		// The reasons "size" and "delay" mean that the message itself is too large or has too long a delay, so a retry cannot
		// succeed.
		neverFits := e.Reason == "size" || e.Reason == "delay"
		return !neverFits
	}
	return e.RetryAfter > 0
}

// lacksQuorum reports whether the node has refused only because it cannot reach a quorum. A retry can succeed at another node, or
// at the same node after an election.
func (e *Error) lacksQuorum() bool {
	return e.Reason == "no-quorum" || e.Reason == "isolated"
}

// retryAfter returns the retry delay that a node has suggested in err, or 0.
func retryAfter(err error) time.Duration {
	if e, ok := errors.AsType[*Error](err); ok {
		return e.RetryAfter
	}
	return 0
}

func newError(condition, description string, info map[string]any) *Error {
	e := &Error{Condition: condition, Description: description, Info: info}
	e.Reason, _ = info["reason"].(string)
	e.RetryAfter = time.Duration(unsigned(info["retry-after-ms"])) * time.Millisecond
	return e
}

// frameError converts the error of a detach, end or close frame to an *Error.
func frameError(e *amqp.Error) *Error {
	info := make(map[string]any, len(e.Info))
	for key, value := range e.Info {
		info[string(key)] = value
	}
	return newError(string(e.Condition), e.Description, info)
}

// convertError converts an AMQP error that go-amqp reports to an *Error, and marks the loss of a link, session or connection as
// temporary. It returns any other error unchanged.
func convertError(err error) error {
	if e, ok := errors.AsType[*goamqp.Error](err); ok {
		return newError(string(e.Condition), e.Description, e.Info)
	}
	if endsLink(err) {
		return temporary(err)
	}
	return err
}

// endsLink reports whether an error of go-amqp means that the link is no longer usable.
func endsLink(err error) bool {
	return isError[*goamqp.LinkError](err) || isError[*goamqp.SessionError](err) || isError[*goamqp.ConnError](err)
}

// isOutage reports whether an attach failed because of a node or the network, and not because of what the link requested.
// Subscribe and NewPublisher retry only after an outage. An exceeded quota is a temporary error but not an outage, so that the
// application can decide whether to wait for the quota.
func isOutage(err error) bool {
	if e, ok := errors.AsType[*Error](err); ok && amqp.Symbol(e.Condition) == amqp.ErrCondResourceLimitExceeded {
		return e.lacksQuorum() || isError[*connectionLostError](err)
	}
	return IsTemporary(err)
}

// connectionLostError says why a connection has ended. The error is temporary whatever the cause, because the client reconnects.
// If the reconnection is refused, operations fail with the refusal instead.
type connectionLostError struct {
	node  string
	cause error
}

func (e *connectionLostError) Error() string {
	return fmt.Sprintf("lost the connection to %s: %v", e.node, e.cause)
}

func (e *connectionLostError) Unwrap() error     { return e.cause }
func (e *connectionLostError) isTemporary() bool { return true }

// waitError returns the error for a wait that ended because ctx did. stallReason says why the operation was blocked, and can be
// nil.
func waitError(ctx context.Context, stallReason error) error {
	cause := context.Cause(ctx)
	if stallReason == nil {
		return cause
	}
	return &classified{error: fmt.Errorf("%w: %w", cause, stallReason), temporary: IsTemporary(cause)}
}

// timeoutError is the error of an operation that has timed out after this duration. It matches context.DeadlineExceeded.
type timeoutError time.Duration

func (e timeoutError) Error() string        { return fmt.Sprintf("timed out after %v", time.Duration(e)) }
func (e timeoutError) Is(target error) bool { return target == context.DeadlineExceeded }
func (e timeoutError) isTemporary() bool    { return true }

func isError[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}

// unsigned returns the value of an AMQP integer, or 0 if v is something else.
func unsigned(v any) uint64 {
	switch v := v.(type) {
	case uint64:
		return v
	case uint32:
		return uint64(v)
	case int64:
		return uint64(max(v, 0))
	}
	return 0
}
