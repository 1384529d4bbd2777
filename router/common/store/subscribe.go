package store

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// SubscribeRequest describes a link that attaches to a durable subscription or a queue.
type SubscribeRequest struct {
	Owner       string // the authenticated user
	Remote      string // the client's network address, even if the client is behind an edge
	ContainerID string
	LinkName    string
	// Lookup is set for an attach with a null source. A lookup finds an existing subscription, but never creates a subscription
	// or delivers messages.
	Lookup bool
	// Queue is set for an ordinary receiver on a queue. The link shares the queue's subscription, and leaves no state behind.
	Queue bool
	// Claim applies only with Queue. It is the number that identifies the link's connection as the owner of an exclusive queue,
	// or 0. Only the owner may receive from an exclusive queue.
	Claim uint64
	// Browse is set, with Queue, for a link that reads the messages matching its selector, but does not consume the messages.
	Browse bool
	// Shared is set for a link that competes with other links for the subscription's messages. Only the part of LinkName before
	// the first "|" is then significant. Volatile is set if the subscription, shared or not, ends when the last link ends.
	Shared, Volatile bool
	// Global is set if the subscription's name does not depend on ContainerID.
	Global bool
	// NoCreate refuses the link with amqp:unauthorized-access instead of creating or replacing a subscription.
	NoCreate bool
	// Reattach is set if an edge router attaches to its interior router again, on behalf of a client whose own link has stayed
	// attached. If the subscription is gone, the link is refused with amqp:resource-deleted, because a new subscription would
	// silently repeat or skip messages.
	Reattach bool
	// WaitsInOutage is set if the link waits for an outage to end instead of failing. The store need not time the request out,
	// because the router would only retry it.
	WaitsInOutage bool
	// SettlesFirst is set if the client does not wait for Consumer.Settled, because its receiver settle mode is first. The store
	// may then commit an accepted outcome a little later, together with other work.
	SettlesFirst bool
	// ReportedGaps holds the gaps (dropped messages) that were already reported on the client's link, and applies only with
	// Reattach.
	ReportedGaps ReportedGaps
	// EarlierLink names a link that this request may displace, even if HasLeft returns true. To displace a link is to end the
	// link and take over its subscription.
	//
	// EarlierLink is for the clients of an edge. Only the edge knows whether such a client is still connected, so at the interior
	// router HasLeft always returns true, and the store refuses the takeover. If the client is connected, the edge attaches
	// again, with the name from the refusal's InfoDisplaces. After a successful attach, the edge keeps SubscriptionInfo.Link as
	// the name for its next attach.
	EarlierLink string
	// HasLeft reports whether the client has left, although the link may not be detached yet. A client that has left must not
	// displace another link or replace a subscription, so such a request is refused, with InfoDisplaces in the error. HasLeft may
	// take connection locks, and may be nil.
	HasLeft func() bool
	// CheckAddress authorizes access to an existing subscription, whose address may differ from the address in Source. It returns
	// an error unless the link may look up, use or replace a subscription on that address. CheckAddress may be called on any
	// goroutine. If it is nil, any address is permitted.
	CheckAddress func(address string) error
	// Source is nil if Lookup is set. If Source has no address, the link attaches to an existing subscription by name alone, and
	// the subscription's address, selector and lifetime stay unchanged.
	Source     *amqp.Source
	Properties map[amqp.Symbol]any
	// Capabilities are the source capabilities that a Lookup asks for, such as "shared" and "global".
	Capabilities []amqp.Symbol
	// MaxMessageSize is the largest message that the link accepts, in bytes; 0 means no limit.
	MaxMessageSize uint64
	// Memory allocates from the router's memory for messages, and charges the link's user. Memory may be nil.
	Memory Memory
	// UnsettledBound, if not nil, bounds the total unsettled deliveries of all links that share the UnsettledBound.
	UnsettledBound *UnsettledBound
	// Progress returns a number that grows while the client reads, so that the store can detect a stuck client. Progress may take
	// connection locks, and may be nil.
	Progress func() uint64
	// Audit records that the link has deleted, or may have deleted, a durable subscription's backlog. Audit takes the same
	// arguments as slog.InfoContext, and blocks during a flood of deletions; see auth.Guard.AuditDeletion. Audit may be called on
	// any goroutine, even after the link has ended, and may be nil.
	Audit func(ctx context.Context, message string, attrs ...any)
}

// Memory lets the store allocate from a router's message memory. The Memory values of one user's links compare equal. No method
// blocks.
type Memory interface {
	// User returns the user's name, which is empty if the router has no logins.
	User() string
	// Borrow takes n bytes, or returns false if the router cannot spare that much.
	Borrow(n int64) bool
	// Charge takes n bytes unconditionally, even if the router cannot spare that much.
	Charge(n int64)
	// Release gives back n bytes that Borrow or Charge has taken.
	Release(n int64)
}

// UnsettledBound counts the unsettled deliveries of several links. While Reached is true, a link gets a message only if the link
// has no unsettled delivery. An UnsettledBound is safe for concurrent use.
type UnsettledBound struct {
	Max int64 // must not change after the first Add

	count   atomic.Int64
	reached atomic.Bool
}

// Add adds n, which may be negative, to the count of deliveries, and reports whether the result of Reached has changed. b may be
// nil.
func (b *UnsettledBound) Add(n int64) (changed bool) {
	if b == nil {
		return false
	}
	switch count := b.count.Add(n); {
	case count >= b.Max:
		return b.reached.CompareAndSwap(false, true)
	case count <= b.Max*3/4:
		// Clear the flag only well below Max, so that it does not flap. Each change of the flag revises the credit of all links.
		return b.reached.CompareAndSwap(true, false)
	}
	return false
}

// Reached reports whether the count has reached Max, and has not fallen to three quarters of Max since. For example, with a Max
// of 1,000, Reached becomes true at 1,000 and false again at 750. b may be nil.
func (b *UnsettledBound) Reached() bool { return b != nil && b.reached.Load() }

// Competes reports whether the link shares the subscription's messages with other links. A new link never displaces such a link.
func (r *SubscribeRequest) Competes() bool { return r.Queue || r.Shared }

// InfoDisplaces is a key in the Info of a refusal, for a request that may not displace a link. The request would succeed with the
// key's value as SubscribeRequest.EarlierLink.
const InfoDisplaces = "displaces"

// ClientHasLeft returns the result of HasLeft, or false if HasLeft is nil.
func (r *SubscribeRequest) ClientHasLeft() bool { return r.HasLeft != nil && r.HasLeft() }

// Handle identifies one delivery of a message.
type Handle struct {
	Shard uint32
	Count uint32 // distinguishes the attempts to deliver one message
	Seq   uint64 // the message's position in the shard
}

// Delivery is a stored message that the store passes to a consumer.
type Delivery struct {
	Handle Handle
	// Address is the address to which the message was published. Address is empty unless the subscription is to a pattern or an
	// exchange.
	Address string
	// Time is when the message was stored, in Unix milliseconds on the cluster's clock.
	Time    int64
	Payload []byte // must not be modified
	// Tail is set for a large message, and streams the remaining TailSize bytes that follow Payload. Reporting an outcome closes
	// Tail.
	Tail     DeliveryTail
	TailSize uint64
	// Buffer, if set, accounts for the memory of Payload, and must be released once Payload has left the router's memory.
	// Unreleased buffers limit further deliveries. Release may be called repeatedly and from any goroutine, including inside
	// Consumer.Deliver.
	Buffer interface{ Release() }
	// Redelivered reports that the message may have been delivered before (first-acquirer=false).
	Redelivered bool
	// DeliveryCount is added to the delivery-count that the publisher set.
	DeliveryCount uint32
	// StoredAt is when a message with a time to live was stored, on this node's clock. StoredAt is zero for other messages.
	StoredAt time.Time
	// Gap, if set, reports dropped messages that no earlier delivery on this link has reported.
	Gap *GapReport
	// Stamp is set if the link belongs to a forwarding rule. The receiving cluster uses the stamp to store the message once and
	// in order.
	Stamp *model.Stamp
	// Annotations, if set, is an encoded modified outcome with the message annotations from earlier attempts (AMQP 3.4.5).
	Annotations []byte
	// Encoded reports that the metadata in the fields above has already been written into Payload, as when an edge gets the
	// message from its interior router. Payload is then sent unchanged, with Format as its AMQP message format.
	Encoded bool
	Format  uint32
	// ArrivedAt is when the delivery reached this router; see Stale. It is zero if the store can never reassign the message to
	// another consumer.
	ArrivedAt time.Time
	// Stale is set by the router if the store may have given the message to another consumer since ArrivedAt, for example because
	// this router was frozen. The message is then sent as a redelivery.
	Stale bool
}

// Discard releases the resources of a delivery that will not be sent.
func (m *Delivery) Discard() {
	if m.Tail != nil {
		m.Tail.Close()
	}
	if m.Buffer != nil {
		m.Buffer.Release()
	}
}

// DeliveryTail is the Tail of a Delivery. Bytes that the router has read count against the store's memory until the router
// reports the bytes with Written.
type DeliveryTail interface {
	Tail
	Written(n int)
}

// SubscriptionInfo holds the effective settings of a subscription, for the attach response.
type SubscriptionInfo struct {
	Name            string
	Link            string // identifies this attach to the store; empty for a queue and at an edge
	Address         string // all addresses of a subscription, which the link may not have named; empty for a queue and at an edge
	StoredAddresses string // see SubscriptionState.StoredAddresses
	Source          amqp.Source
	Properties      map[amqp.Symbol]any // the limits and the backlog size
}

// SubscriptionState is the current state of a subscription, for a flow frame.
type SubscriptionState struct {
	Backlog uint64 // the number of messages
	// Address is the subscription's new address after an edit, and is reported before the first message from that address.
	Address string
	// StoredAddresses lists the subscription's current and earlier addresses, while messages from before an edit remain. It is
	// empty once those messages are gone.
	StoredAddresses string
	Properties      map[amqp.Symbol]any
}

// Consumer is the router's side of a subscriber link. The store calls the Consumer methods one at a time and in order, and never
// from within a Subscription method. The Consumer methods must not block. One call may still arrive after Subscription.Detach. At
// an edge, Drained and Unconfirmed may run concurrently with other calls.
type Consumer interface {
	// Attached is the first call if the attach succeeds.
	Attached(SubscriptionInfo)
	// Refused is the only call if the attach fails.
	Refused(*amqp.Error)
	// Deliver passes a message to the router. A delivery may still arrive after the router has reduced the credit.
	Deliver(Delivery)
	// Settled reports that the outcomes of these deliveries are committed.
	Settled([]Handle)
	// Unconfirmed reports that the outcomes of these deliveries may have had no effect, because the outcomes came too late or
	// during a failover. The messages may be redelivered, or may have been redelivered already.
	Unconfirmed([]Handle)
	// Overdue reports that the store wants these deliveries back because of the ack-timeout, or that the deliveries were lost in
	// an edge's failover. If the client is stuck, the list also has later deliveries that have not timed out themselves. The
	// Consumer must take the deliveries back from the client, and call Subscription.Outcome.
	Overdue([]Handle)
	// Drained answers a call of Subscription.Credit(seen, n, true), and reports that the credit of that call is used up. limit is
	// seen + n, and so identifies the call. Credit from a concurrent call remains valid, and gets a separate Drained if that call
	// also set drain.
	Drained(limit uint64)
	// State reports a change in the backlog, the gap or the limits.
	State(SubscriptionState)
	// Ended is the last call. A new link has displaced this link, the subscription was deleted, or the store ended the link.
	Ended(*amqp.Error)
}

// CondQueueBound is the error condition that ends or refuses a queue's links when the queue gets its first binding to an
// exchange. The binding replaces the queue with a new subscription. The old queue's links have had no delivery, and can subscribe
// again.
const CondQueueBound amqp.Symbol = "posthouse:queue-bound"

// CondNoSubscription is the error condition that refuses a link whose durable source does not get a subscription of its own, for
// example because the address is a queue. The router attaches such a link as an ordinary receiver instead.
const CondNoSubscription amqp.Symbol = "posthouse:no-subscription"

// Subscription is the store's side of a subscriber link. The Subscription methods never block, and may be called from within a
// Consumer method.
type Subscription interface {
	// Credit allows n further deliveries. seen is the number of Consumer.Deliver calls that the router has seen so far, so the
	// store may make seen + n calls in total. If drain is set, Consumer.Drained follows when the credit is used up or no message
	// is available.
	Credit(seen uint64, n uint32, drain bool)
	// Outcome reports the client's outcome for a delivery. nil means the source's default outcome (AMQP 3.5.3), which does
	// not count toward max-deliveries.
	Outcome(h Handle, state amqp.DeliveryState)
	// Unseen reports that a delivery may not have reached the client, and must be called before Outcome. The delivery's Gap is
	// then reported again with another delivery.
	Unseen(h Handle)
	// OmitGap reports that a delivery is sent without its Gap, because the message has no room for it. Accepting the delivery then
	// does not acknowledge the Gap, which is reported with a later delivery. OmitGap must be called from within Consumer.Deliver.
	OmitGap(h Handle)
	// LateOutcome reports that the client is done with a delivery that the store had already asked back with Consumer.Overdue.
	// state is nil if the client gave no outcome. The outcomes accepted and rejected can still take effect (G16). Neither
	// Consumer.Settled nor Consumer.Unconfirmed follows.
	LateOutcome(h Handle, state amqp.DeliveryState)
	// Extend reports that the client is still working on a delivery, and restarts the delivery's ack-timeout.
	Extend(h Handle)
	// Oversized takes the place of Outcome for a delivery that was not sent because its size exceeds the link's max-message-size.
	// The message stays stored for other links.
	Oversized(h Handle, size, limit uint64)
	// Detach ends the link. done is called once, either after a timeout or when the detach is complete: all earlier outcomes are
	// committed, and the subscription is deleted if the detach requires that. The error passed to done says why the subscription
	// could not be deleted.
	//
	// Deliveries without an Outcome are redelivered with a higher delivery-count, but no failure is counted.
	Detach(e DetachInfo, done func(*amqp.Error))
	// ParentEnded reports that the session or connection of a detached link has ended too.
	ParentEnded(e EndEvent)
}

// DetachInfo describes how a link ended.
type DetachInfo struct {
	// Closed reports that the client's detach had closed=true.
	Closed bool
	// Abnormal reports that the client's detach carried an error or answered a detach from the router, or that the link was lost.
	// Closed is then ignored.
	Abnormal bool
	Event    EndEvent
}

// EndEvent is the event that ended a link. The values are in the same order as the terminus expiry policies (AMQP 3.5.6).
type EndEvent uint8

const (
	LinkDetach EndEvent = iota + 1
	SessionEnd
	ConnectionClose
)
