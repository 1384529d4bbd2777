// Package store defines the contract between a router and the storage behind its queues and durable subscriptions. The
// router knows links and messages but stores nothing; a Store stores messages but knows no links.
//
// For each incoming message the router calls Store.Admit, and passes a Durable one to Store.Publish. For each link on a
// queue or durable subscription it calls Store.Subscribe, and then exchanges deliveries and outcomes through a Consumer
// and a Subscription.
//
// The store client implements Store with a replicated cluster. An edge router implements it with links to its
// interior router. NoStore is for a router without either.
package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// Store stores messages for queues and durable subscriptions. Its methods are safe for concurrent use and never block.
// Unless stated otherwise, a method makes no callback before it returns.
//
// The router calls each On method once, before any other method. The callbacks may run on any goroutine and must not block.
type Store interface {
	// Admit decides what to do with a publish to address. The router calls it for every message, and again for one that
	// had to wait.
	Admit(address string) Admission
	// AdmitQueue is Admit for a message that must go to a queue. The message waits while the queue is being
	// created, and is rejected if the address cannot be a queue. It never returns Direct.
	AdmitQueue(r QueueRequest) Admission
	// OnAdmissionChange sets the callback for when Admit may decide differently about a waiting publish.
	OnAdmissionChange(func())
	// CountPartitioned records that a publish, admitted as Direct while the router has no quorum, reaches live subscribers
	// without being stored. Durable subscriptions later report the count as a gap. Call it before delivering. If it
	// returns false, the publish must wait and be admitted again.
	CountPartitioned(address string) bool
	// WatchPattern returns a function that reports whether a queue or a durable subscription now overlaps pattern. Histories,
	// removed subscriptions and those named in except do not count. That function is not safe for concurrent use.
	WatchPattern(pattern string, except []string) func() bool
	// Publish stores a message admitted as Durable. Messages from one goroutine to one address are stored in order. The
	// receipt may be called before Publish returns.
	Publish(p Publish)

	// Commit applies a transaction: after any crash or failover, all of it takes effect or none. It calls done once, in
	// bounded time, from any goroutine, possibly before it returns. See Transaction for the results.
	Commit(t Transaction, done func(Result))

	// Subscribe attaches a link to a durable subscription, which it creates if necessary, or to a queue. The consumer's
	// first callback is the response.
	Subscribe(r SubscribeRequest, c Consumer) Subscription

	// ResolveQueue finds out whether an address is a queue although Distribution says Multicast. With AutoCreate set it
	// auto-creates the queue, or fails. If it returns true, it calls done once, in bounded time, from any goroutine.
	// If it returns false, which it does only without AutoCreate, Distribution is the answer.
	ResolveQueue(r QueueRequest, done func(queue bool, err *amqp.Error)) (pending bool)
	// OnQueue sets the callback for when an address has become a queue without a policy change.
	OnQueue(func(address string))

	// Pressure reports whether publishers to address should be warned or throttled. The router calls it when a publisher
	// attaches and after OnPressure. Rejections come from Admit.
	Pressure(address string) Pressure
	// OnPressure sets the callback for when Pressure may have changed.
	OnPressure(func())

	// Unrouted returns the outcome of a publish that has no subscriber. The router calls it for each such message.
	Unrouted(address string) Unrouted
	// EndToEnd reports whether publishers to address wait for the outcomes of its non-durable subscribers.
	EndToEnd(address string) bool
	// RejectsInOutage reports whether the policy makes requests for address fail during an outage, instead of waiting.
	RejectsInOutage(address string) bool
	// CapsFor returns the caps that the policy gives a user.
	CapsFor(user string) model.UserCaps
	// Distribution returns which consumers get the messages to address. A Closest or Balanced address is never Durable,
	// and a Queue is never Direct. A pattern is always Multicast.
	Distribution(address string) Distribution
	// Brokered returns the mode of the broker rules for which publishers to address wait, or "" if there are none.
	Brokered(address string) BrokerMode
	// Deduplication returns which publishes to address need a Publish.Key.
	Deduplication(address string) Deduplication
	// Priority returns the priority, 0 to 9, of all messages to address in transit between nodes. ok is false if each
	// message has its own.
	Priority(address string) (priority uint8, ok bool)
	// Policies returns the encoded policy, which the router forwards to its edges.
	Policies() []byte
	// PolicyOrigin says where the policy and the list of queues come from.
	PolicyOrigin() PolicyOrigin
	// OnPolicy sets the callback for when the results of EndToEnd, RejectsInOutage, Distribution, Brokered, Deduplication,
	// Priority, Policies or PolicyOrigin may have changed. The router caches them until then.
	OnPolicy(func())

	// PartitionedFor returns how long the store has been out of contact with its cluster, or 0 if it is in contact.
	PartitionedFor() time.Duration
}

// PolicyOrigin says how far a store's policy can be trusted. Once it is PolicyReceived, it stays so.
type PolicyOrigin uint8

const (
	PolicyReceived   PolicyOrigin = iota // from the cluster, since the node started
	PolicyPersisted                      // from an earlier process
	PolicyConfigured                     // from the node's configuration, which the cluster may never have had
)

// ErrQueueUnknown is the outage that a router reports if it knows no queue at an address, but has no lease to be sure.
var ErrQueueUnknown = &amqp.Error{
	Condition: amqp.ErrCondInternalError, Info: map[amqp.Symbol]any{"reason": "no-quorum", "retry-after-ms": uint32(1000)},
	Description: "cannot reach a quorum to find out whether the queue exists; try again",
}

// QueueRequest asks for the queue at an address.
type QueueRequest struct {
	Address string
	// User is charged for the queue if the request creates it. It is empty if the system needs the queue.
	User string
	// AutoCreate creates the queue even if the policy does not declare it.
	AutoCreate bool
	// Required says that a caller without AutoCreate cannot use a topic instead.
	// An edge that gets no answer then reports an outage.
	Required bool
	// Claim is used only by QueueAdmin. It is nonzero for a queue that is, or is to be, exclusive to the caller's connection.
	// No other declaration at this router has the same value.
	Claim uint64
}

// Distribution selects which consumers get a message.
type Distribution uint8

const (
	Multicast Distribution = iota // all subscribers
	Closest                       // the nearest live consumer with credit, preferably on this node
	Balanced                      // one live consumer, chosen by unsettled deliveries and distance
	Queue                         // one consumer; the message is stored until there is one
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
	// ExistingQueueType is a queue that must not be auto-created. Only an edge router's store sees it, in Publish.Type.
	ExistingQueueType
)

// Unrouted is the outcome of a publish that has no subscriber.
type Unrouted uint8

const (
	UnroutedAccept Unrouted = iota
	UnroutedRelease
)

// Deduplication selects the publishes that get a Publish.Key.
type Deduplication struct {
	All    bool // those of all links, not only of links that name their producer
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

// These aliases let the router's components do without package model.
type (
	BrokerMode  = model.BrokerMode
	DedupKey    = model.DedupKey
	DedupWindow = model.DedupWindow
)
