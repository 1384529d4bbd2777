package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Distribution says who gets a message to an address.
type Distribution uint8

const (
	Multicast Distribution = iota // everybody who is there
	Closest                       // one: the nearest that takes it, a client of this node first
	Balanced                      // one: who has the fewest that are not settled, and is near
	Queue                         // one: of those who receive, now or later; the store keeps it until then
)

// Anycast tells whether a message goes to one consumer who takes it now.
func (d Distribution) Anycast() bool { return d == Closest || d == Balanced }

// Unsettled is what a client says of a delivery that it had on an earlier link.
type Unsettled struct {
	Handle Handle
	State  amqp.DeliveryState // nil: it has not decided
}

// PressureLevel is how near publishes are to being refused for want of room.
type PressureLevel uint8

const (
	PressureNone PressureLevel = iota
	PressureWarn               // publishers are told, and nothing else changes
	PressureLow                // publishers have less credit
	PressureFull               // captured publishes are refused
)

// Pressure is why publishers are warned or have less credit.
type Pressure struct {
	Level  PressureLevel
	Reason string // disk, memory
}

// AddressType is the type that a client expects an address to have.
type AddressType uint8

// The values are part of the protocol between edge and interior routers.
const (
	AnyType AddressType = iota
	QueueType
	TopicType
)

// Store is what the router needs of a memory: "take this message and tell me when it is kept", "deliver from this
// subscription within this credit". No method blocks, and none calls back before it has returned, except where said.
type Store interface {
	// Admit says what is to be done with a publish to address now. It is called for each message.
	Admit(address string) Admission
	// AdmitQueue is Admit for a message that must go to a queue. It withholds the message while the queue is being
	// auto-created, and refuses it if the address cannot be a queue. It never returns Direct.
	AdmitQueue(address string) Admission
	// ResolveQueue finds out whether an address is a queue although Distribution says Multicast. With create set it
	// auto-creates the queue, or fails. If it returns true, it calls done once, in bounded time, from any goroutine.
	// If it returns false, which it does only without create, Distribution is the answer.
	ResolveQueue(address string, create bool, done func(queue bool, err *amqp.Error)) (pending bool)
	// OnQueue sets the function that is called, from any goroutine, when an address has become a queue without a policy
	// change. Called once, before all else.
	OnQueue(func(address string))
	// CountPartitioned counts a publish that Admit has called Direct and Partitioned, before live subscribers get it. If it returns
	// false, the publish waits and is admitted again.
	CountPartitioned(address string) bool
	// Publish hands over a message that Admit said is Captured. Messages of one goroutine to one address are kept
	// in order. The receipt may be answered before Publish returns.
	Publish(p Publish)
	// OnAdmissionChange sets the function that is called, from any goroutine, when Admit may answer differently than
	// before for addresses that it said Withhold for. Called once, before all else.
	OnAdmissionChange(func())
	// Pressure says whether publishers to address are to be warned or to have less credit. It is asked when a publisher attaches and after
	// OnPressure, not for each message: Admit refuses what is to be refused.
	Pressure(address string) Pressure
	// OnPressure sets the function that is called, from any goroutine, when Pressure may answer differently. Called once,
	// before all else.
	OnPressure(func())
	// Unrouted says how a publish to address is answered that nobody wanted. It is asked for each such message.
	Unrouted(address string) Unrouted
	// EndToEnd reports whether publishers to address wait for the outcomes of its non-durable subscribers. It is asked when
	// a publisher first uses the address, and after OnPolicy.
	EndToEnd(address string) bool
	// Distribution says who gets the messages to address. It is asked when the address comes into use, and after OnPolicy. What is Closest or
	// Balanced is never captured, what is Shared always.
	Distribution(address string) Distribution
	// Deduplication says whose messages to address are kept once, however often they are published. It is asked when a publisher first uses the
	// address, and after OnPolicy.
	Deduplication(address string) Deduplication
	// Priority is that of all messages to address on their way between nodes, 0 to 9; false: each has its own. It is asked when a publisher first uses the address, and
	// after OnPolicy.
	Priority(address string) (priority uint8, all bool)
	// OnPolicy sets the function that is called, from any goroutine, when Distribution, Deduplication, Priority or Policies may answer differently. Called once, before
	// all else.
	OnPolicy(func())
	// Policies is all that edges need to answer like the store: what Edge.Policies reads.
	Policies() []byte
	// PartitionedFor is for how long the store has been cut off from those who decide with it what is kept; 0: it is in touch.
	PartitionedFor() time.Duration
	// Subscribe finds or makes a durable subscription and attaches to it.
	Subscribe(r SubscribeRequest, c Consumer) Subscription
}

// AdmissionKind is what is to be done with a publish.
type AdmissionKind uint8

const (
	Direct  AdmissionKind = iota // no durable subscription needs it
	Durable                      // give it to Publish
	Wait                         // not now: keep it waiting and give no credit until OnChange
	Reject                       // refuse it to its publisher, and give it to nobody
)

// Admission is the answer of Store.Admit.
type Admission struct {
	Kind AdmissionKind
	Err  *amqp.Error // of Refuse; also set with Timeout and Partitioned
	// Timeout, if set, is how long a publish may be withheld before it is rejected with Err.
	Timeout time.Duration
	// Partitioned says of Direct and Captured that the store has no quorum. See route.admitPartitioned.
	Partitioned bool
	// Queue reports, with Captured, that the address is a queue.
	Queue bool
	// Check says of Captured why this very message is refused all the same, nil if it is not, by what is in front of its body; nil if none is.
	Check func(head *amqp.Sections) *amqp.Error
}

// Unrouted is the answer to a publish that nobody wanted.
type Unrouted uint8

const (
	UnroutedAccept Unrouted = iota
	UnroutedRelease
)

// Publish is a message for the store.
type Publish struct {
	Address string
	// Type is the type that the address must have. The store refuses a QueueType message if the queue is gone.
	Type AddressType
	// Payload is the message as it came, without delivery annotations. It belongs to the store until the receipt is
	// answered, and must not be changed.
	Payload []byte
	// Tail is set if the message is larger than MaxCaptured: Payload is its beginning then, up to the body at least.
	Tail    Tail
	Settled bool // the publisher wants no answer; the receipt is answered all the same
	Receipt Receipt
	// Key is what the message is known by if it is published again; nil: it never is.
	Key *model.DedupKey
	// TargetSub, if not zero, restricts the message to one of the address's subscriptions.
	TargetSub uint64
	// Cancel, if not nil, is closed when the caller stops waiting. The message is then not sent to a shard, or not resent.
	Cancel <-chan struct{}
}

// Deduplication says whose messages have a Key.
type Deduplication struct {
	All    bool // everybody's; else only those of links that name their producer
	Window model.DedupWindow
}

// Tail is what follows the beginning of a large message. Of a publish the store reads it as it comes in, and closes it when it is done. If the rest fails, its publisher
// has aborted the message: it is not to be kept, and there is no answer. Of a delivery the router reads it as its client takes it.
type Tail interface {
	// Read is that of io.Reader, but never waits: 0 without an error says that there is nothing yet. io.EOF is the message's end, any other error says that
	// there will be no more of it. It takes locks of connections.
	Read(b []byte) (int, error)
	// OnReadable sets what is called, on any goroutine, when there is more after a Read that found nothing. To be set before the first.
	OnReadable(func())
	// Close lets go of what was not read. It may be called again, but not while Read runs.
	Close()
}

// DeliveryTail is the rest of a message from the store, which counts its bytes until they are written.
type DeliveryTail interface {
	Tail
	Written(n int)
}

// Receipt is told once what became of a message, from any goroutine.
type Receipt interface{ Done(Result) }

// ResultKind is what became of a message given to the store.
type ResultKind uint8

const (
	Committed ResultKind = iota + 1 // on a majority of disks
	Unmatched                       // no subscription wants it: what direct subscribers say counts
	Rejected                        // it is not kept, and never will be
	Unknown                         // it may be kept or not
	Forwarded                       // it is not kept, and this is what others have made of it than this router's clients
)

// Result is what became of a message given to the store.
type Result struct {
	Kind      ResultKind
	Err       *amqp.Error        // of Refused
	State     amqp.DeliveryState // of Others: an outcome
	Exclusive bool               // likewise: they are the only ones who could take it, so that its publisher hears just that
	Taken     bool               // a subscriber beyond this edge has taken it, which ends its pacing
}

// SubscribeRequest is what a link says about the durable subscription that it wants.
type SubscribeRequest struct {
	Owner       string // the authenticated user
	ContainerID string
	LinkName    string
	// Lookup: the source was null. Find the subscription, don't make one.
	Lookup bool
	// Shared: an ordinary receiver on an address that is. Its link names no subscription, and leaves nothing behind.
	Queue      bool
	Source     *amqp.Source // nil with Lookup
	Properties map[amqp.Symbol]any
	// Capabilities are the source capabilities desired by a Lookup (`shared`, `global`).
	Capabilities []amqp.Symbol
	// MaxMessageSize is the largest message that the link takes, in bytes; 0 means no limit.
	MaxMessageSize uint64
	// Unsettled are what the client says of deliveries that it had on an earlier link. What it has decided about is to be committed before Attached.
	Unsettled []Unsettled
}

// Handle stands for one delivery of a subscription.
type Handle struct {
	Shard uint32
	Seq   uint64
	Count uint32 // distinguishes the attempts to deliver one message
}

// Delivery is a message from the store.
type Delivery struct {
	Handle  Handle
	Address string
	Payload []byte // not to be changed
	// Tail is set if Payload is the beginning of a large message: so many bytes more. An outcome ends it.
	Tail     DeliveryTail
	TailSize uint64
	// Buffer is told when the payload is out of the router's memory.
	Buffer interface{ Release() }
	// Redelivered: it may have been delivered before (header.first-acquirer=false).
	Redelivered bool
	// DeliveryCount is added to the delivery-count that the publisher set.
	DeliveryCount uint32
	// StoredAt is when it was kept, by this node's clock, of a message with a time to live; else zero.
	StoredAt time.Time
	Gap      *GapReport
	// Annotations is what its subscriber has put into its annotations with earlier outcomes: a modified one, encoded. Nil: nothing.
	Annotations []byte
	// Ready: Payload is all that the client gets, in Format; what is said of it above is in it already.
	Encoded bool
	Format  uint32
}

// Discard is the end of a message that does not go out.
func (m *Delivery) Discard() {
	if m.Tail != nil {
		m.Tail.Close()
	}
	if m.Buffer != nil {
		m.Buffer.Release()
	}
}

// SubscriptionInfo is what is really in force.
type SubscriptionInfo struct {
	Name       string
	Source     amqp.Source         // for the attach answer
	Properties map[amqp.Symbol]any // limits, for the attach answer's properties
	// Undecided are those of the Claims without a state that are still to be confirmed. They are delivered first and in this order (only what
	// has failed may come before or between them), unless they are given up until then.
	Undecided []Handle
}

// SubscriptionState is told to clients in flow properties.
type SubscriptionState struct {
	Backlog    uint64 // messages
	Properties map[amqp.Symbol]any
}

// Consumer is the link of a durable subscription. Its methods are called one at a time and in order, never from
// within a call of the Subscription's, and must not block.
type Consumer interface {
	Attached(SubscriptionInfo)
	// Refused: there is no subscription, for this reason. Nothing more is called.
	Refused(*amqp.Error)
	Deliver(Delivery)
	// Settled: the outcomes of these deliveries are committed.
	Settled([]Handle)
	// Overdue: these deliveries have been unsettled for too long. They are to be taken back from the client, and Outcome to say so.
	Overdue([]Handle)
	// Drained: nothing more comes of the credit given with drain.
	Drained()
	State(SubscriptionState)
	// Ended: the subscription is somebody else's now, or gone. Nothing more is called.
	Ended(*amqp.Error)
}

// Subscription is a link's hold on a durable subscription.
type Subscription interface {
	// Credit says how many deliveries more the link took, when it had seen so many, and whether what can't be used
	// at once is to be given back (Drained).
	Credit(seen uint64, n uint32, drain bool)
	// Outcome says what the client made of a delivery. nil is its source's default outcome, which does not
	// count toward max-deliveries.
	Outcome(h Handle, state amqp.DeliveryState)
	// Oversized is the outcome of a delivery that was not sent because its size exceeds the link's limit. The message
	// stays stored for other links.
	Oversized(h Handle, size, limit uint64)
	// Detach ends the hold. done is called once, when the outcomes before it are committed (and the subscription is
	// removed, if that is what the ending means), or after a while; its error is why it could not be removed.
	// Deliveries without an Outcome come again with a higher delivery-count and no failure counted.
	Detach(e DetachInfo, done func(*amqp.Error))
	// ParentEnded says that the session or connection of a detached link has ended, too.
	ParentEnded(e EndEvent)
}

// DetachInfo says how a link has ended.
type DetachInfo struct {
	// Closed: the peer's detach had closed=true.
	Closed bool
	// Mistaken: it carried an error, or answered a detach of ours, or the link was lost. Then Closed doesn't count.
	Abnormal bool
	Event    EndEvent
}

// EndEvent is what ended a link, in the order of the terminus expiry policies (3.5.6).
type EndEvent uint8

const (
	LinkDetach EndEvent = iota + 1
	SessionEnd
	ConnectionClose
)

// NoStore is a Store for routers without one: everything is direct, and durable subscriptions are refused.
type NoStore struct{}

// Admit says Direct.
func (NoStore) Admit(string) Admission { return Admission{} }

var errNoQueues = amqp.Errorf(amqp.ErrCondNotImplemented, "queues need a waypoint, and this router has none")

// AdmitQueue refuses.
func (NoStore) AdmitQueue(string) Admission { return Admission{Kind: Reject, Err: errNoQueues} }

// ResolveQueue refuses to create a queue.
func (NoStore) ResolveQueue(_ string, create bool, done func(bool, *amqp.Error)) bool {
	if create {
		go done(false, errNoQueues)
	}
	return create
}

// OnQueue does nothing.
func (NoStore) OnQueue(func(string)) {}

// CountPartitioned counts nothing.
func (NoStore) CountPartitioned(string) bool { return true }

// Publish is never called.
func (NoStore) Publish(p Publish) { p.Receipt.Done(Result{Kind: Unmatched}) }

// OnAdmissionChange does nothing.
func (NoStore) OnAdmissionChange(func()) {}

// Pressure is none.
func (NoStore) Pressure(string) Pressure { return Pressure{} }

// OnPressure does nothing.
func (NoStore) OnPressure(func()) {}

// Distribution says Multicast.
func (NoStore) Distribution(string) Distribution { return Multicast }

// Deduplication is nobody's.
func (NoStore) Deduplication(string) Deduplication { return Deduplication{} }

// OnPolicy does nothing.
func (NoStore) OnPolicy(func()) {}

// Policies is nothing.
func (NoStore) Policies() []byte { return nil }

// PartitionedFor is never.
func (NoStore) PartitionedFor() time.Duration { return 0 }

// Priority is each message's own.
func (NoStore) Priority(string) (uint8, bool) { return 0, false }

// Unrouted says UnroutedAccept.
func (NoStore) Unrouted(string) Unrouted { return UnroutedAccept }

// EndToEnd is false.
func (NoStore) EndToEnd(string) bool { return false }

// Subscribe refuses.
func (NoStore) Subscribe(_ SubscribeRequest, c Consumer) Subscription {
	go c.Refused(amqp.Errorf(amqp.ErrCondNotImplemented, "no waypoint can be reached from this router: durable subscriptions need one"))
	return NoSubscription{}
}

type NoSubscription struct{}

func (NoSubscription) Credit(uint64, uint32, bool) {}

func (NoSubscription) Outcome(Handle, amqp.DeliveryState) {}

func (NoSubscription) Oversized(Handle, uint64, uint64) {}

func (NoSubscription) Detach(_ DetachInfo, f func(*amqp.Error)) { f(nil) }

func (NoSubscription) ParentEnded(EndEvent) {}

func (l PressureLevel) String() string {
	return [...]string{"ok", "warn", "low", "full"}[min(l, PressureFull)]
}

// String returns the name used in metrics.
func (k ResultKind) String() string {
	return [...]string{"none", "stored", "unmatched", "rejected", "unknown", "forwarded"}[k]
}

func (k AdmissionKind) String() string { return [...]string{"direct", "durable", "wait", "reject"}[k] }

type (
	Key       = model.DedupKey
	KeyWindow = model.DedupWindow
)
