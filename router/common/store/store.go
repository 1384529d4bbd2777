package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// Store stores messages for queues and durable subscriptions. All methods are safe for concurrent use, and never block. Unless
// stated otherwise, a method invokes no callback before returning.
//
// The methods whose names begin with "On" set callbacks. The router calls each of these methods once, before any other method.
// The callbacks may run on any goroutine and must not block.
type Store interface {
	// Admit decides what to do with a publish to address. The router calls Admit for every message, and again for a message that
	// had to wait.
	Admit(address string) Admission
	// AdmitQueue is like Admit for a message that must go to a queue. The message waits while the queue is being created, and is
	// rejected if the address cannot be a queue. The result is never Direct.
	AdmitQueue(r QueueRequest) Admission
	// OnAdmissionChange sets the callback for when Admit may decide differently about a waiting publish.
	OnAdmissionChange(func())
	// CountPartitioned counts a publish that may bypass durable subscriptions, because the message was admitted as Direct while
	// the router had no quorum, and so goes only to live (non-durable) subscribers. Durable subscriptions later report the count
	// as a gap. The router calls CountPartitioned before delivering the message. If the result is false, the publish must wait
	// and be admitted again.
	CountPartitioned(address string) bool
	// WatchPattern returns a function that reports whether the address of any queue or durable subscription currently overlaps
	// pattern. The function ignores histories (messages retained only for replay), removed subscriptions, and the subscriptions
	// named in except. The function is not safe for concurrent use.
	WatchPattern(pattern string, except []string) func() bool
	// Publish stores a message admitted as Durable. Messages from one goroutine to one address are stored in order. The
	// receipt may be called before Publish returns.
	Publish(p Publish)

	// Commit applies a transaction atomically, even across a crash or failover. done is called once, in bounded time, from any
	// goroutine, and possibly before Commit returns. See Transaction for the results.
	Commit(t Transaction, done func(Result))

	// Subscribe attaches a link to a queue or a durable subscription, and creates the subscription if necessary. The response is
	// the first callback on c, either Consumer.Attached or Consumer.Refused.
	Subscribe(r SubscribeRequest, c Consumer) Subscription

	// ResolveQueue finds out whether an address is a queue. The router calls it when Distribution returns Multicast, because the
	// address may have a queue that this router does not know of yet. If r.AutoCreate is set, ResolveQueue creates the queue or
	// fails.
	//
	// If ResolveQueue returns true, the answer is pending, and done is called once, in bounded time, from any goroutine. If
	// ResolveQueue returns false, the result of Distribution stands. With r.AutoCreate, ResolveQueue always returns true.
	ResolveQueue(r QueueRequest, done func(queue bool, err *amqp.Error)) (pending bool)
	// OnQueue sets the callback for when an address has become a queue without a policy change.
	OnQueue(func(address string))

	// Pressure reports whether publishers to address should be warned or throttled, because the store is short of disk or memory.
	// The router calls Pressure when a publisher attaches, and after the OnPressure callback. Only Admit decides on rejections.
	Pressure(address string) Pressure
	// OnPressure sets the callback for when Pressure may have changed.
	OnPressure(func())

	// Unrouted returns the outcome of a publish that has no subscriber. The router calls Unrouted for each such message.
	Unrouted(address string) Unrouted
	// OnTopicLeft sets the callback for when an address or pattern is no longer stored because its last subscription, which was
	// non-durable, has ended. The callback must not call the store.
	OnTopicLeft(func(address string))
	// EndToEnd reports whether publishers to address wait for the outcomes of its non-durable subscribers.
	EndToEnd(address string) bool
	// RejectsInOutage reports whether the policy makes requests for address fail during an outage, instead of waiting.
	RejectsInOutage(address string) bool
	// KeepsBacklogs reports whether the cluster is known to have feature level 3, from which a source's field durable is enough
	// to ask for a subscription.
	KeepsBacklogs() bool
	// CapsFor returns the caps that the policy gives a user.
	CapsFor(user string) model.UserCaps
	// Distribution returns which consumers get the messages to address. A Closest or Balanced address is never Durable,
	// and a Queue is never Direct. A pattern is always Multicast.
	Distribution(address string) Distribution
	// Brokered returns the mode of the address's direct broker rules, or "" if there are none. A direct rule sends messages to an
	// external broker without storing them, so publishers wait for the broker's outcome.
	Brokered(address string) BrokerMode
	// Deduplication returns which publishes to address need a Publish.Key.
	Deduplication(address string) Deduplication
	// Priority returns the priority, 0 to 9, of all messages to address in transit between nodes. ok is false if each message
	// keeps its own priority.
	Priority(address string) (priority uint8, ok bool)
	// Policies returns the encoded policy, which the router forwards to its edges.
	Policies() []byte
	// PolicyOrigin says where the policy and the list of queues come from.
	PolicyOrigin() PolicyOrigin
	// OnPolicy sets the callback for when the results of EndToEnd, RejectsInOutage, Distribution, Brokered, Deduplication,
	// Priority, Policies or PolicyOrigin may have changed. The router caches these results until the callback runs.
	OnPolicy(func())

	// PartitionedFor returns how long the store has been out of contact with the cluster, or 0 while the store is in contact.
	PartitionedFor() time.Duration
}

// PolicyOrigin is the source of a store's policy, and so indicates how far the policy can be trusted. Once the origin is
// PolicyReceived, it never changes.
type PolicyOrigin uint8

const (
	PolicyReceived   PolicyOrigin = iota // received from the cluster since the node started
	PolicyPersisted                      // saved to disk before the node restarted
	PolicyConfigured                     // from the node's configuration; the cluster may never have had this policy
)

// ErrQueueUnknown means that a router knows of no queue at an address, but cannot be sure that the queue is missing. That happens
// when the router has no lease, which is the cluster's time-limited promise that the router's list of queues is complete. The
// error counts as an outage; see IsOutage.
var ErrQueueUnknown = &amqp.Error{
	Condition: amqp.ErrCondInternalError, Info: map[amqp.Symbol]any{"reason": "no-quorum", "retry-after-ms": uint32(1000)},
	Description: "cannot reach a quorum to find out whether the queue exists; try again",
}

// QueueRequest asks for the queue at an address.
type QueueRequest struct {
	Address string
	// User is charged for the queue if the request creates the queue. User is empty for the system's own requests.
	User string
	// AutoCreate creates the queue even if no policy rule declares the queue.
	AutoCreate bool
	// Required is set, without AutoCreate, if the caller needs a queue and cannot use the address as a topic instead. If an edge
	// gets no answer to such a request, the edge reports an outage.
	Required bool
	// Claim is used only by QueueAdmin. If the queue is, or is to become, exclusive to the caller's connection, Claim is a
	// nonzero number that proves this ownership. No other queue declaration at this router has the same number.
	Claim uint64
}

// Distribution selects which consumers get a message.
type Distribution uint8

const (
	Multicast Distribution = iota // all subscribers
	Closest                       // the nearest live consumer with credit, preferably on this node
	Balanced                      // one live consumer, chosen by unsettled deliveries and distance
	Queue                         // one consumer; the message is stored until a consumer is available
)

// Anycast reports whether each message goes to a single live consumer and is never stored.
func (d Distribution) Anycast() bool { return d == Closest || d == Balanced }

// AddressType is the type that a client expects an address to have.
type AddressType uint8

// The values are part of the protocol between edge and interior routers.
const (
	AnyType AddressType = iota
	QueueType
	TopicType
	// ExistingQueueType is a queue that must not be auto-created. The value occurs only in the Publish.Type passed to an edge
	// router's store.
	ExistingQueueType
)

// Unrouted is the outcome of a publish that has no subscriber.
type Unrouted uint8

const (
	UnroutedAccept Unrouted = iota
	UnroutedRelease
	// UnroutedRejectDurable applies if the policy does not say that the address is a topic. A durable message is then rejected,
	// unless the publisher or a recent subscriber has used the address as a topic. Any other message is accepted.
	UnroutedRejectDurable
)

// Deduplication selects the publishes that get a Publish.Key.
type Deduplication struct {
	All    bool // deduplicate on all links, and not only on links that name a producer
	Window model.DedupWindow
}

// Pressure describes a shortage that affects publishers.
type Pressure struct {
	Level  PressureLevel
	Reason string // "disk" or "memory"
}

// PressureLevel is the severity of a shortage.
type PressureLevel uint8

const (
	PressureNone PressureLevel = iota
	PressureWarn               // publishers are only warned
	PressureLow                // publishers get less credit
	PressureFull               // nothing more is stored
)

func (l PressureLevel) String() string {
	return [...]string{"ok", "warn", "low", "full"}[min(l, PressureFull)]
}

// These aliases let the router's components avoid importing package model.
type (
	BrokerMode  = model.BrokerMode
	DedupKey    = model.DedupKey
	DedupWindow = model.DedupWindow
)
