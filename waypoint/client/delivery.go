package client

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// Delivery is a received message. Settle it once, with Ack, Retry, Release or Reject, from any goroutine.
//
// Those methods do not wait for the cluster. If a node fails just then, the message is delivered again.
type Delivery struct {
	Message

	// ID is the ID that the publisher gave the message. Message.ID is empty, so that publishing Message again makes a new
	// message. With the old ID, the cluster could take it for a duplicate and discard it.
	ID string
	// Address is where the message was published. It differs from the subscription's address if that is a pattern or a list.
	Address string
	// Sequence rises with each stored message of the address, but not by one. It is 0 for a direct message.
	Sequence uint64
	// CopyOf is the Sequence of the original, if this message was dropped and has been recovered. Otherwise it is 0.
	CopyOf uint64
	// Time is when the cluster stored the message. It is zero for a direct message.
	Time time.Time
	// Redelivered is set if a consumer may have seen this stored message before.
	Redelivered bool
	// Attempt is 1 at the first delivery. It rises when a delivery is retried, times out or is interrupted, also by a failover.
	Attempt int

	// Gap reports messages that were lost before this one. It is nil if there are none.
	Gap *Gap
	// DeadLetter says why the message was moved to a dead-letter queue. It is nil for other messages.
	DeadLetter *DeadLetter

	// Raw is the whole message in go-amqp's form, and Encoded is its bytes. Changing Body in place may change both.
	Raw     *goamqp.Message
	Encoded []byte
	// DecodeError is set if go-amqp cannot represent a part of the message. The other fields then lack that part.
	DecodeError error

	client   *Client
	link     *link
	wrapped  *goamqp.Message // what go-amqp has received, and needs for settling
	replay   *replayCursor   // nil unless the consumer is a replay
	replyID  any             // the correlation-id of a reply; it keeps its AMQP type, which the requester may compare too
	recorder *recorder       // set only by RunHandler, whose deliveries have no client or link
	settled  atomic.Bool
}

// DeadLetter describes a message in a dead-letter queue.
type DeadLetter struct {
	// Reason is "rejected", "max-deliveries", "expired", "max-age" or "operator".
	Reason string
	// Error is "posthouse:rejected: <reason>" after [Delivery.Reject], or else the last error of a handler.
	// It is cut to 2 KiB, and can be empty.
	Error string
	// Address and Subscription say where the message came from.
	Address      string
	Subscription string
	// Deliveries is how often it was delivered there.
	Deliveries int
}

// Message annotations that a node adds.
const (
	annotationAddress    = "x-opt-posthouse-address"
	annotationSequence   = "x-opt-posthouse-sequence"
	annotationCopyOf     = "x-opt-posthouse-copy-of"
	annotationTime       = "x-opt-posthouse-time"
	annotationGap        = "x-opt-posthouse-gap"
	annotationDeadLetter = "x-opt-posthouse-dead-letter"
)

// newDelivery decodes a message that was received on l from the given address. It returns nil if the delivery was aborted.
func newDelivery(c *Client, l *link, wrapped *goamqp.Message, address string) *Delivery {
	encoded, ok := encodedMessage(wrapped)
	if !ok {
		return nil
	}
	d := &Delivery{Address: address, Attempt: 1, Encoded: encoded, client: c, link: l, wrapped: wrapped}
	d.Raw, d.DecodeError = decodeShared(encoded)
	d.Message = fromAMQP(d.Raw)
	if p := d.Raw.Properties; p != nil {
		d.ID = idText(p.MessageID)
		d.replyID = p.CorrelationID
		if d.replyID == nil {
			d.replyID = p.MessageID
		}
	}
	annotations := d.Raw.Annotations
	if published, ok := annotations[annotationAddress].(string); ok {
		d.Address = published
	}
	d.Sequence = unsigned(annotations[annotationSequence])
	d.CopyOf = unsigned(annotations[annotationCopyOf])
	d.Time, _ = annotations[annotationTime].(time.Time)
	// The header of a direct message is the publisher's, and says nothing about deliveries.
	if header := d.Raw.Header; header != nil && d.isStored() {
		d.Redelivered = !header.FirstAcquirer
		d.Attempt += int(header.DeliveryCount)
	}
	d.DeadLetter = deadLetterOf(annotations)
	return d
}

func deadLetterOf(annotations goamqp.Annotations) *DeadLetter {
	fields, ok := annotations[annotationDeadLetter].(map[string]any)
	if !ok {
		return nil
	}
	d := &DeadLetter{Deliveries: int(unsigned(fields["deliveries"]))}
	d.Reason, _ = fields["reason"].(string)
	d.Error, _ = fields["error"].(string)
	d.Address, _ = fields["address"].(string)
	d.Subscription, _ = fields["subscription"].(string)
	return d
}

func (d *Delivery) isStored() bool { return d.Sequence > 0 }

// isWorthStarting reports whether the application should start on a delivery that was fetched ahead.
func (d *Delivery) isWorthStarting() bool {
	switch {
	case !d.isStored():
		// A direct message exists nowhere else.
		return true
	case !d.link.isOpen():
		// It cannot be acknowledged. The cluster delivers it again, perhaps to another consumer.
		return false
	}
	// The node would cut off a job that is still running at the end of its drain, and the job would run twice.
	return !d.link.conn.draining.Load()
}

// Ack acknowledges the message, which removes it from the backlog. It also acknowledges the delivery's gap.
func (d *Delivery) Ack() error { return d.settle(settlement{outcome: Acked}) }

// Retry reports that processing has failed. A stored message is delivered again after [Limits.RedeliveryDelay], and the
// failure counts toward [Limits.MaxDeliveries].
func (d *Delivery) Retry() error { return d.retry(nil) }

// RetryAfter is Retry with a delay for this one retry, instead of [Limits.RedeliveryDelay]. A negative delay is none, and the
// longest is 49 days. Only a stored message can be delayed.
func (d *Delivery) RetryAfter(delay time.Duration) error {
	return d.retry(goamqp.Annotations{annotationDelay: retryMillis(delay)})
}

func retryMillis(delay time.Duration) int64 {
	return min(max(delay, 0), amqp.MaxRetryDelay).Milliseconds()
}

// RetryAfter returns an error that wraps err. If a handler of [Client.Consume] returns it, the message is retried as by
// [Delivery.RetryAfter]. The result is an error even if err is nil.
func RetryAfter(delay time.Duration, err error) error { return &retryAfterError{delay, err} }

type retryAfterError struct {
	delay time.Duration
	cause error
}

func (e *retryAfterError) Error() string { return fmt.Sprintf("%v (retry after %v)", e.cause, e.delay) }

func (e *retryAfterError) Unwrap() error { return e.cause }

// requestedRetry returns the result of RetryAfter that err wraps, or nil.
func requestedRetry(err error) (request *retryAfterError) {
	defer func() { _ = recover() }() // a handler may have returned a nil pointer, whose Unwrap panics
	errors.As(err, &request)
	return request
}

// fail is Retry with the error that the message's dead letter is to show.
func (d *Delivery) fail(err error) error {
	if !d.isStored() {
		// There will be no dead letter, and the outcome would show the error to the publisher.
		return d.Retry()
	}
	text := fmt.Sprint(err) // unlike err.Error, this survives a nil pointer
	annotations := goamqp.Annotations{string(amqp.AnnotationDeliveryError): reasonText(text)}
	if request := requestedRetry(err); request != nil {
		annotations[annotationDelay] = retryMillis(request.delay)
	}
	return d.retry(annotations)
}

func (d *Delivery) retry(annotations goamqp.Annotations) error {
	return d.settle(settlement{outcome: Retried, annotations: annotations})
}

// Release returns the message unprocessed. A stored message is delivered again, and no failure is counted.
func (d *Delivery) Release() error { return d.settle(settlement{outcome: Released}) }

// Reject reports that the message can never be processed. It moves to the dead-letter queue with the reason, if the policy
// names one for the address. Otherwise it is dropped.
func (d *Delivery) Reject(reason string) error {
	return d.settle(settlement{outcome: Rejected, reason: reasonText(reason)})
}

// reasonText returns as much of a reason as an outcome can carry.
func reasonText(reason string) string {
	const maxReason = 2 << 10 // the node stores an outcome of up to 4 KiB, and go-amqp fails on one that exceeds a frame
	if len(reason) > maxReason {
		reason = reason[:maxReason]
	}
	// go-amqp closes the connection if it cannot encode a string.
	return strings.ToValidUTF8(reason, "?")
}

// conditionRejected is the error condition of a message that the application has rejected.
const conditionRejected = "posthouse:rejected"

// Outcome is how a delivery was settled.
type Outcome string

// The outcomes of [Delivery.Ack], [Delivery.Retry], [Delivery.Release] and [Delivery.Reject].
const (
	Acked    Outcome = "acked"
	Retried  Outcome = "retried"
	Released Outcome = "released"
	Rejected Outcome = "rejected"
)

// settlement is an outcome with its details.
type settlement struct {
	outcome     Outcome
	reason      string             // for Rejected
	annotations goamqp.Annotations // for Retried
}

func (s settlement) send(r *goamqp.Receiver, m *goamqp.Message) error {
	ctx := context.Background()
	switch s.outcome {
	case Acked:
		return r.AcceptMessage(ctx, m)
	case Retried:
		return r.ModifyMessage(ctx, m, &goamqp.ModifyMessageOptions{DeliveryFailed: true, Annotations: s.annotations})
	case Rejected:
		return r.RejectMessage(ctx, m, &goamqp.Error{Condition: conditionRejected, Description: s.reason})
	default:
		return r.ReleaseMessage(ctx, m)
	}
}

// settle sends an outcome. It fails with ErrSettled or ErrDeliveryLost.
func (d *Delivery) settle(s settlement) error {
	if err := d.check(); err != nil {
		return err
	}
	if d.settled.Swap(true) {
		return ErrSettled
	}
	if d.recorder != nil {
		d.recorder.settle(s)
		return nil
	}
	if !d.link.isOpen() || s.send(d.link.receiver, d.wrapped) != nil {
		return ErrDeliveryLost
	}
	if d.replay != nil {
		d.replay.settle(d.Sequence, s.outcome)
	}
	return nil
}
