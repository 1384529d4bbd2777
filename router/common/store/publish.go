package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
)

// AdmissionKind is the decision in an Admission.
type AdmissionKind uint8

const (
	Direct  AdmissionKind = iota // do not store the message; deliver to live (non-durable) subscribers only
	Durable                      // pass the message to Store.Publish
	Wait                         // hold the message, without granting credit, until Store.OnAdmissionChange fires
	Reject                       // reject the message, and deliver to no subscriber
)

func (k AdmissionKind) String() string { return [...]string{"direct", "durable", "wait", "reject"}[k] }

// Admission is the result of Store.Admit, which the router calls for a published message to learn whether the message must be
// stored.
type Admission struct {
	Kind AdmissionKind
	// Err is set if Kind is Reject, or if Timeout or Partitioned is set. The error is shared, and must not be modified.
	Err *amqp.Error
	// Timeout, if set, is how long the publish may wait before being rejected with Err.
	Timeout time.Duration
	// Partitioned reports that the store cannot reach the leader that is needed for this address.
	//
	// If Kind is Direct, the address may have a durable subscription that the store does not know about. The router then acts as
	// follows:
	//   - While Timeout is set, the publish waits, because the cluster may only be electing a new leader.
	//   - Otherwise, if the message has a live subscriber, the router counts the publish with Store.CountPartitioned and delivers
	//     the message.
	//   - Otherwise the router rejects the publish with Err.
	//
	// If Kind is Durable, the publish will probably be rejected, so live subscribers must not get a copy yet.
	Partitioned bool
	// Reconnecting is set, with Durable, when an edge router has just lost the connection to its interior router. The edge admits
	// the message anyway, but only so that the edge's own subscribers get their copies. If none of those subscribers selects the
	// message, the router must treat the admission as Wait.
	Reconnecting bool
	// Queue reports, with Durable, that the address is a queue.
	Queue bool
	// MissingQueue is set, with Wait, if the policy declares a queue that does not exist yet. Store.AdmitQueue creates the queue.
	MissingQueue bool
	// Check may be set with Durable. The router must then call Check with Publish.Client and the sections before the message's
	// body. Check returns an error if the message must be rejected after all, because the message matches the selector of a
	// subscription that is at its limit.
	Check func(client selector.ClientHash, head *amqp.Sections) *amqp.Error
	// Throttle may be set with Durable. If Throttle.Holds returns true for a publisher, the router must treat the admission as
	// Wait.
	Throttle Throttle
}

// Throttle identifies the publishers that must wait. A publisher waits when the shard's leader has found its earlier messages too
// costly, and has told the router to resend them later (model.ReasonDeferred).
type Throttle interface {
	// Holds reports whether the publisher with the given Publish.User and Publish.Client must wait.
	Holds(user string, client selector.ClientHash) bool
}

// Publish is a message to be stored.
type Publish struct {
	Address string
	// Type is the type that the address must have. The store rejects a QueueType message if the queue is gone.
	Type AddressType
	// Payload is the encoded message without the delivery annotations. Payload must not be modified until Receipt.Done is called.
	Payload []byte
	// Tail is set for a large message, and streams the bytes that follow Payload. Payload then holds only the start of the
	// message, including at least all sections before the body. The store reads and closes Tail. A read error means that the
	// publisher aborted the message, and Receipt.Done is then not called.
	Tail    Tail
	Receipt Receipt
	// TailRead may be set with Tail. The store may call it once it has read all of Tail, and before Receipt.Done. The caller can
	// then publish its next large message to the address at once, with the argument as After.
	TailRead func(Predecessor)
	// After, if set, is a large message that must be stored before this one. If that message's result is an outage (IsOutage) or
	// Unknown, this one is rejected, so that the publisher can resend both in order (G3).
	After Predecessor
	// Key, if set, identifies the message for deduplication.
	Key *model.DedupKey
	// Origin is set, instead of Key, for a message that another cluster forwards. That cluster can also send a notice, which has
	// no message and only reports the state of the sending subscription. A notice has no Address and no Payload, and must have
	// Origin.Patterns.
	Origin *model.Origin
	// Client identifies the publisher, for subscriptions with the no-local filter.
	Client selector.ClientHash
	// User is the publisher's user. It is empty for the system's own messages.
	User string
	// Admitted is set if Store.Admit has just admitted the message, and the caller accounts for the message's memory. The store
	// then does not reject the message for lack of buffer space.
	Admitted bool
	// Wait says how long the message should wait, instead of being rejected, if an outage begins. The store still bounds the
	// wait.
	Wait OutageWait
	// TargetSub, if not zero, is the ID of the only subscription that gets the message.
	TargetSub uint64
	// DeadLetterOf, if not zero, is the ID of the subscription that dead-lettered the message. That subscription does not get the
	// message again.
	DeadLetterOf uint64
	// Cancel, if not nil, is closed when the caller stops waiting. The message is then not sent to a shard, or not resent.
	Cancel <-chan struct{}
	// DiscardUnmatched applies only to a message from an external broker (see BridgeUser). If no consumer would get the message,
	// the store may discard it and report Committed, instead of leaving the message at the broker.
	DiscardUnmatched bool
	// HasReceiver also applies only to a message from an external broker, and reports that a non-durable receiver may want the
	// message. If no queue or durable subscription gets the message, the result is then Unmatched instead of Rejected, so that
	// the receiver decides the outcome. That holds even if a copy was retained for replay.
	HasReceiver bool
}

// Predecessor identifies a large message in the store; see Publish.TailRead. Only the store knows its contents.
type Predecessor any

// BridgeUser is the Publish.User of a message that Posthouse takes from an external broker, as configured by a broker rule. If
// every backlog that would store such a message is full, the message waits instead of causing a drop, because the broker still
// holds it.
const BridgeUser = model.BridgeUser

// Tail is the streamed remainder of a large message.
type Tail interface {
	// Read is like io.Reader.Read, but never blocks: if no data is available yet, Read returns 0 and a nil error. io.EOF marks
	// the end of the message, and any other error aborts the message. Read may take connection locks.
	Read(b []byte) (int, error)
	// OnReadable sets the function that is called, on any goroutine, when data arrives after a Read that returned no data. Call
	// OnReadable before the first Read.
	OnReadable(func())
	// Close discards the unread data. Close may be called repeatedly, but not concurrently with Read.
	Close()
}

// Receipt receives the result of a publish. Done is called once, on any goroutine, and must not block.
type Receipt interface{ Done(Result) }

// ResultKind classifies a Result.
type ResultKind uint8

const (
	Committed ResultKind = iota + 1 // stored on a quorum of disks
	Unmatched                       // no subscription selects the message, so live subscribers decide the outcome
	Rejected                        // not stored, and never will be
	Unknown                         // may or may not be stored; the publisher must get neither accepted nor rejected
	// An edge has passed the message to its interior router, where the message was not stored. Result.State is the outcome from
	// the subscribers beyond the edge.
	Forwarded
)

// String returns the name used in metrics.
func (k ResultKind) String() string {
	return [...]string{"none", "stored", "unmatched", "rejected", "unknown", "forwarded"}[k]
}

// Result is the result of Store.Publish.
type Result struct {
	Kind  ResultKind
	Err   *amqp.Error        // set with Rejected, and possibly with Unknown
	State amqp.DeliveryState // set with Forwarded
	// Exclusive reports, with Forwarded, that no subscriber at this edge could take the message. The publisher then gets State
	// unchanged, instead of State merged with the outcomes of local subscribers.
	Exclusive bool
	// Taken reports that a subscriber beyond this edge has taken the message. The router then no longer needs to withhold a unit
	// of the publisher's credit for the message.
	Taken bool
	// Unrouted reports, with Unmatched, that the address has no subscription or subscriber at all beyond this edge.
	Unrouted bool
}

// Transaction is the part of a local transaction (AMQP part 4) that concerns the store: the publishes to be stored, and the
// outcomes of stored deliveries. Store.Commit has one of three results:
//   - Committed: every publish is stored for the matching subscriptions, and every outcome is committed. Consumer.Settled reports
//     these outcomes like any other outcome.
//   - Rejected: nothing has taken effect, and nothing will. The router must still call Subscription.Outcome for the deliveries.
//   - Unknown: either all of the transaction takes effect, or nothing does. The router must end the links of the deliveries
//     without reporting outcomes. The store redelivers the messages that the transaction does not settle.
type Transaction struct {
	// Publishes were admitted as Durable, and are stored in order. Receipt, TargetSub and Cancel are unset. If a publish has a
	// Tail, the Tail has fully arrived and is not empty, and the store closes the Tail whatever the result.
	Publishes []Publish
	Outcomes  []TransactionOutcome
}

// TransactionOutcome is the outcome of a stored delivery within a Transaction. The router must not have passed the outcome to
// Subscription.Outcome, or detached the subscription. If the store has taken the delivery back from the link, the store rejects
// the transaction. The link must be a consuming link, without SubscribeRequest.Browse.
type TransactionOutcome struct {
	Subscription Subscription
	Handle       Handle
	State        amqp.DeliveryState // amqp.Accepted or amqp.Rejected
}
