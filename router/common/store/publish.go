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
	Direct  AdmissionKind = iota // nothing stores the message; deliver it to live subscribers only
	Durable                      // pass it to Store.Publish
	Wait                         // hold it, without granting credit, until Store.OnAdmissionChange fires
	Reject                       // reject it, and deliver it to no subscriber
)

func (k AdmissionKind) String() string { return [...]string{"direct", "durable", "wait", "reject"}[k] }

// Admission is the result of Store.Admit.
type Admission struct {
	Kind AdmissionKind
	// Err is set with Reject, Timeout and Partitioned. It is shared and must not be modified.
	Err *amqp.Error
	// Timeout, if set, is how long the publish may wait before it is rejected with Err.
	Timeout time.Duration
	// Partitioned reports that the store cannot reach the leader that it needs.
	//
	// With Direct, the address may have a durable subscription that the store does not know. The publish must be counted
	// with Store.CountPartitioned if it has a live subscriber, and rejected with Err otherwise. While Timeout is set it
	// waits instead, because the cluster may only be changing its leader.
	//
	// With Durable, the publish will probably be rejected, so live subscribers must not get a copy yet.
	Partitioned bool
	// Reconnecting reports, with Durable, that an edge has just lost its interior router, and takes the message for the sake
	// of its own subscribers. A message that none of them selects must wait instead.
	Reconnecting bool
	// Queue reports, with Durable, that the address is a queue.
	Queue bool
	// MissingQueue reports, with Wait, that the policy declares a queue which does not exist. Store.AdmitQueue creates it.
	MissingQueue bool
	// Check, if set with Durable, must be called with Publish.Client and the sections before the message's body. It returns
	// an error if this message is rejected after all, because it matches the selector of a full subscription.
	Check func(client selector.ClientHash, head *amqp.Sections) *amqp.Error
	// Throttle, if set with Durable, names the publishers for which the admission is Wait.
	Throttle Throttle
}

// Throttle holds back publishers whose earlier messages are costly and wait for their turn.
type Throttle interface {
	// Holds takes Publish.User and Publish.Client.
	Holds(user string, client selector.ClientHash) bool
}

// Publish is a message to be stored.
type Publish struct {
	Address string
	// Type is the type that the address must have. The store rejects a QueueType message if the queue is gone.
	Type AddressType
	// Payload is the encoded message without its delivery annotations. It must not be modified until Receipt is called.
	Payload []byte
	// Tail is set for a large message, whose Payload is only the head: at least all sections before the body. The store
	// reads and closes it. A read error means that the publisher aborted the message, and Receipt is then not called.
	Tail    Tail
	Receipt Receipt
	// Key, if set, identifies the message for deduplication.
	Key *model.DedupKey
	// Origin is set, instead of Key, for a message that another cluster forwards.
	// A notice (model.Stamp.IsNotice) has no Address and no Payload, and must have Patterns.
	Origin *model.Origin
	// Client identifies the publisher, for subscriptions with the no-local filter.
	Client selector.ClientHash
	// User is the publisher's user. It is empty for the system's own messages.
	User string
	// Admitted is set if Store.Admit has just admitted the message and the caller accounts for its memory. The store then
	// does not reject it for lack of buffer space.
	Admitted bool
	// Wait asks the store not to reject the message early if an outage begins. The store still bounds the wait.
	Wait OutageWait
	// TargetSub, if not zero, restricts the message to one of the address's subscriptions.
	TargetSub uint64
	// DeadLetterOf, if not zero, makes the message a dead letter of that subscription, which does not get it back.
	DeadLetterOf uint64
	// Cancel, if not nil, is closed when the caller stops waiting. The message is then not sent to a shard, or not resent.
	Cancel <-chan struct{}
	// DiscardUnmatched is, with BridgeUser, that of the model.BrokerRule. A message that is discarded counts as Committed.
	DiscardUnmatched bool
	// HasReceiver reports, with BridgeUser, that a non-durable receiver may get the message. If no queue or lasting
	// subscription does, the result is then Unmatched instead of Rejected, even if a history has stored a copy.
	HasReceiver bool
}

// BridgeUser is the Publish.User of a message that is still safe at an external broker. While every backlog that would store
// such a message is full, it waits instead of causing a drop.
const BridgeUser = model.BridgeUser

// Tail is the streamed remainder of a large message.
type Tail interface {
	// Read is like io.Reader.Read but never blocks: it returns 0 and no error if nothing is available yet. io.EOF marks
	// the end of the message, and any other error aborts it. Read may take connection locks.
	Read(b []byte) (int, error)
	// OnReadable sets the function that is called, on any goroutine, when data arrives after a Read that found none. Call
	// it before the first Read.
	OnReadable(func())
	// Close discards the unread data. It may be called repeatedly, but not concurrently with Read.
	Close()
}

// Receipt receives the result of a publish. Done is called once, on any goroutine, and must not block.
type Receipt interface{ Done(Result) }

// ResultKind classifies a Result.
type ResultKind uint8

const (
	Committed ResultKind = iota + 1 // stored on a quorum of disks
	Unmatched                       // no subscription selects it, so live subscribers decide the outcome
	Rejected                        // not stored, and never will be
	Unknown                         // may or may not be stored; the publisher must be told neither
	Forwarded                       // not stored; Result.State is the outcome from subscribers beyond this edge
)

// String returns the name used in metrics.
func (k ResultKind) String() string {
	return [...]string{"none", "stored", "unmatched", "rejected", "unknown", "forwarded"}[k]
}

// Result is the result of Store.Publish.
type Result struct {
	Kind  ResultKind
	Err   *amqp.Error        // with Rejected, and possibly with Unknown
	State amqp.DeliveryState // with Forwarded
	// Exclusive reports, with Forwarded, that no local subscriber could take the message, so State is the publisher's outcome.
	Exclusive bool
	// Taken reports that a subscriber beyond this edge has taken the message, which ends its pacing.
	Taken bool
}

// Transaction is the stored part of a local transaction (AMQP part 4). Store.Commit has one of three results:
//
//   - Committed: every publish is stored for the subscriptions that select it, and every outcome is committed.
//     Consumer.Settled reports those outcomes like any other.
//   - Rejected: nothing has taken effect, and nothing will. The deliveries still need a Subscription.Outcome.
//   - Unknown: all or nothing takes effect. The router must end the links of the deliveries without reporting outcomes
//     for them; the store redelivers those that the transaction does not settle.
type Transaction struct {
	// Publishes were admitted as Durable, and are stored in order. They have no Receipt, TargetSub or Cancel. A Tail
	// is complete and not empty, and the store closes it whatever the result.
	Publishes []Publish
	Outcomes  []TransactionOutcome
}

// TransactionOutcome is the outcome of a stored delivery within a Transaction. The router has not passed it to
// Subscription.Outcome, and has not detached the subscription. If the delivery no longer belongs to that link, the store
// rejects the transaction. The link is never a browser.
type TransactionOutcome struct {
	Subscription Subscription
	Handle       Handle
	State        amqp.DeliveryState // amqp.Accepted or amqp.Rejected
}
