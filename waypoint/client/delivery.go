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

// Delivery is a received message. Settle it once, from any goroutine, with Ack, Retry, Release or Reject.
//
// These methods do not wait for the cluster to store the outcome. If a node fails at that moment, the message is redelivered. The
// methods return [ErrSettled] if the delivery is already settled, and [ErrDeliveryLost] if its link has ended.
type Delivery struct {
	Message

	// ID is the ID that the publisher gave the message. The embedded Message.ID is left empty, so that republishing Message
	// creates a new message. With the old ID, the cluster could discard the new message as a duplicate.
	ID string
	// Address is where the message was published. It differs from [Subscription.Address] if that field is a pattern or a list.
	Address string
	// Sequence is the message's sequence number, similar to an offset in Kafka. The numbers of an address increase, but are not
	// consecutive. Sequence is 0 for a direct message, which is a message that was forwarded without being stored.
	Sequence uint64
	// CopyOf is the Sequence of the original message if this message is a copy that redelivers a dropped message. Otherwise it is
	// 0.
	CopyOf uint64
	// Time is when the cluster stored the message. It is zero for a direct message.
	Time time.Time
	// Redelivered is set if a consumer may have seen this stored message before.
	Redelivered bool
	// Attempt is 1 for the first delivery. It increases whenever a delivery is retried, times out or is interrupted, for example
	// by a failover.
	Attempt int

	// Gap reports messages that were lost before this delivery. It is nil if there is no loss to report.
	Gap *Gap
	// DeadLetter says why the message was moved to a dead-letter queue. It is nil for other messages.
	DeadLetter *DeadLetter

	// Raw is the whole message as a go-amqp value, and Encoded is the message's AMQP encoding. Both may share memory with Body,
	// so changing Body in place may change Raw and Encoded too.
	Raw     *goamqp.Message
	Encoded []byte
	// DecodeError is set if go-amqp cannot represent a part of the message. The other fields then lack that part.
	DecodeError error

	client  *Client
	link    *link
	wrapped *goamqp.Message // the message as go-amqp received it, which is needed for settling
	replay  *replayCursor   // tracks the position of a replay; nil for other consumers
	// replyID is the correlation-id for a reply. It is not converted to a string, because the requester may also compare the ID's
	// AMQP type.
	replyID  any
	recorder *recorder // recorder replaces client and link in a unit test with RunHandler, and is otherwise nil.
	settled  atomic.Bool
}

// DeadLetter describes a message in a dead-letter queue.
type DeadLetter struct {
	// Reason is "rejected", "max-deliveries", "expired", "max-age" or "operator".
	Reason string
	// Error is "posthouse:rejected: <reason>" after [Delivery.Reject], and otherwise the last error that a handler returned. The
	// text is truncated to 2 KiB, and can be empty.
	Error string
	// Address and Subscription say where the message came from.
	Address      string
	Subscription string
	// Deliveries is the number of failed deliveries from that subscription, as counted for [Limits.MaxDeliveries]. A released
	// delivery is not included.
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
	// Only the header of a stored message has a delivery history. A direct message still has the header that its publisher wrote.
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

// isWorthStarting reports whether the application should start to process a prefetched delivery.
func (d *Delivery) isWorthStarting() bool {
	switch {
	case !d.isStored():
		// Always process a direct message, because the cluster has no copy to redeliver.
		return true
	case !d.link.isOpen():
		// The message can no longer be acknowledged. The cluster redelivers it, perhaps to another consumer.
		return false
	}
	// Start nothing while the node is draining (about to close the connection). If the connection closed during the job, the
	// message would be redelivered, and the job would run twice.
	return !d.link.conn.draining.Load()
}

// Ack acknowledges the message, which removes the message from the backlog. If [Delivery.Gap] is set, Ack also confirms that the
// application has seen that report.
func (d *Delivery) Ack() error { return d.settle(settlement{outcome: Acked}) }

// Retry reports that processing has failed, like a nack. A stored message is redelivered after [Limits.RedeliveryDelay], and the
// failure counts toward [Limits.MaxDeliveries].
func (d *Delivery) Retry() error { return d.retry(nil) }

// RetryAfter is like Retry, but uses delay instead of [Limits.RedeliveryDelay] for this retry. A negative delay counts as 0, and
// the maximum is 49 days. Only a stored message can be delayed.
func (d *Delivery) RetryAfter(delay time.Duration) error {
	return d.retry(goamqp.Annotations{annotationDelay: retryMillis(delay)})
}

func retryMillis(delay time.Duration) int64 {
	return min(max(delay, 0), amqp.MaxRetryDelay).Milliseconds()
}

// RetryAfter returns an error that wraps err. If a handler of [Client.Consume] returns this error, the message is retried after
// delay, as with [Delivery.RetryAfter]. The result is not nil even if err is nil.
func RetryAfter(delay time.Duration, err error) error { return &retryAfterError{delay, err} }

type retryAfterError struct {
	delay time.Duration
	cause error
}

func (e *retryAfterError) Error() string { return fmt.Sprintf("%v (retry after %v)", e.cause, e.delay) }

func (e *retryAfterError) Unwrap() error { return e.cause }

// requestedRetry returns the retryAfterError in err's chain, or nil.
func requestedRetry(err error) (request *retryAfterError) {
	// A handler may return a typed nil pointer as its error. errors.As can then panic in that error's Unwrap method.
	defer func() { _ = recover() }()
	errors.As(err, &request)
	return request
}

// fail is like Retry, but also sends err, which becomes DeadLetter.Error if the message is dead-lettered.
func (d *Delivery) fail(err error) error {
	if !d.isStored() {
		// Do not send err for a direct message. Such a message never becomes a dead letter, and its outcome goes to the
		// publisher, which should not see the handler's error.
		return d.Retry()
	}
	text := fmt.Sprint(err) // unlike err.Error, Sprint does not panic on a nil pointer
	annotations := goamqp.Annotations{string(amqp.AnnotationDeliveryError): reasonText(text)}
	if request := requestedRetry(err); request != nil {
		annotations[annotationDelay] = retryMillis(request.delay)
	}
	return d.retry(annotations)
}

func (d *Delivery) retry(annotations goamqp.Annotations) error {
	return d.settle(settlement{outcome: Retried, annotations: annotations})
}

// Release hands the message back unprocessed. A stored message is redelivered, and the attempt does not count as a failure.
func (d *Delivery) Release() error { return d.settle(settlement{outcome: Released}) }

// Reject reports that the message can never be processed. If the policy names a dead-letter queue for the address, the message
// moves there with the reason. Otherwise the message is dropped.
func (d *Delivery) Reject(reason string) error {
	return d.settle(settlement{outcome: Rejected, reason: reasonText(reason)})
}

// reasonText truncates reason to fit into an outcome, and makes the text valid UTF-8.
func reasonText(reason string) string {
	// The 2 KiB leave room for the rest of the outcome. The node stores an outcome of up to 4 KiB, and go-amqp fails if an
	// outcome exceeds a frame.
	const maxReason = 2 << 10
	if len(reason) > maxReason {
		reason = reason[:maxReason]
	}
	// Replace invalid UTF-8, because go-amqp cannot encode it and would close the connection.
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
