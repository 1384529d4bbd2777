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
	Remote      string // the client's network address, also behind an edge
	ContainerID string
	LinkName    string
	// Lookup is set for an attach with a null source, which finds an existing subscription but never creates one.
	// It delivers nothing.
	Lookup bool
	// Queue is set for an ordinary receiver on a queue. It shares the queue's subscription and leaves no state behind.
	Queue bool
	// Claim, with Queue, is the connection's claim on the queue, or 0. Only that connection may receive from an exclusive queue.
	Claim uint64
	// Browse, with Queue, is set for a link that reads the messages that match its selector without consuming them.
	Browse bool
	// Shared is set for a link that competes with others for the messages of its subscription. LinkName then counts only
	// up to its first "|". Volatile is set if the subscription, shared or not, ends with its last link.
	Shared, Volatile bool
	// Global is set if the subscription's name does not depend on ContainerID.
	Global bool
	// NoCreate refuses the link with amqp:unauthorized-access instead of creating or replacing a subscription.
	NoCreate bool
	// Reattach is set if an edge attaches again for a client whose link has stayed attached. If the subscription is gone,
	// the link is refused with amqp:resource-deleted, because a new one would silently repeat or skip messages.
	Reattach bool
	// WaitsInOutage is set if the router repeats a request that is refused because of an outage, so it needs no timeout.
	WaitsInOutage bool
	// ReportedGaps, with Reattach, is what the client's link has been told already.
	ReportedGaps ReportedGaps
	// EarlierLink names a link that this one may end in any case. An edge sets it to the SubscriptionInfo.Link of its previous
	// attach, or to the InfoDisplaces of a refusal.
	EarlierLink string
	// HasLeft reports whether the client has left, although the link may not be detached yet. The link then ends no other, and
	// replaces no subscription: it is refused with InfoDisplaces. HasLeft may take connection locks, and may be nil.
	HasLeft func() bool
	// CheckAddress returns an error unless the link may look up, use or replace a subscription on an address that its source does
	// not name. It may be called on any goroutine. If it is nil, any address is permitted.
	CheckAddress func(address string) error
	// Source is nil with Lookup. If it has no address, the link attaches to an existing subscription by name alone, and leaves
	// its address, selector and lifetime as they are.
	Source     *amqp.Source
	Properties map[amqp.Symbol]any
	// Capabilities are the source capabilities that a Lookup desires, such as "shared" and "global".
	Capabilities []amqp.Symbol
	// MaxMessageSize is the largest message that the link accepts, in bytes; 0 means no limit.
	MaxMessageSize uint64
	// Memory is the router's message memory, as charged to the link's user. It may be nil.
	Memory Memory
	// UnsettledBound, if not nil, is shared with other links, and bounds their unsettled deliveries together.
	UnsettledBound *UnsettledBound
	// Progress returns a number that grows while the client reads. It may take connection locks, and may be nil.
	Progress func() uint64
	// Audit records that the link has deleted a durable subscription's backlog, or may have. It takes the arguments of
	// slog.InfoContext, and blocks in a flood; see auth.Guard.AuditDeletion. It may be called on any goroutine, also
	// after the link has ended, and may be nil.
	Audit func(ctx context.Context, message string, attrs ...any)
}

// Memory lends a router's message memory to the store. The links of one user have equal values. No method blocks.
type Memory interface {
	// User returns the user's name, which is empty without logins.
	User() string
	// Borrow takes n bytes, or returns false if the router cannot spare them.
	Borrow(n int64) bool
	// Charge takes n bytes that are needed whether or not the router can spare them.
	Charge(n int64)
	// Release returns borrowed or charged bytes.
	Release(n int64)
}

// UnsettledBound counts the unsettled deliveries of several links. While it is reached, a link gets a message only if it
// has none unsettled. It is safe for concurrent use.
type UnsettledBound struct {
	Max int64 // must not change after the first Add

	count   atomic.Int64
	reached atomic.Bool
}

// Add counts n deliveries, which may be negative, and reports whether that has changed Reached. b may be nil.
func (b *UnsettledBound) Add(n int64) (changed bool) {
	if b == nil {
		return false
	}
	switch count := b.count.Add(n); {
	case count >= b.Max:
		return b.reached.CompareAndSwap(false, true)
	case count <= b.Max*3/4: // lower than Max, because each change revises the credit of all links
		return b.reached.CompareAndSwap(true, false)
	}
	return false
}

// Reached reports whether the count has reached Max, and has not fallen by a quarter since. b may be nil.
func (b *UnsettledBound) Reached() bool { return b != nil && b.reached.Load() }

// Competes reports whether the link is one of several that share the messages. Such a link is never stolen.
func (r *SubscribeRequest) Competes() bool { return r.Queue || r.Shared }

// InfoDisplaces is a key in the Info of a refusal. Its value is the EarlierLink with which the request would succeed.
const InfoDisplaces = "displaces"

// ClientHasLeft calls HasLeft, if that is set.
func (r *SubscribeRequest) ClientHasLeft() bool { return r.HasLeft != nil && r.HasLeft() }

// Handle identifies one delivery of a message.
type Handle struct {
	Shard uint32
	Count uint32 // distinguishes the attempts to deliver one message
	Seq   uint64 // the message's position in the shard
}

// Delivery is a stored message on its way to a consumer.
type Delivery struct {
	Handle Handle
	// Address is where the message was published. It is empty unless the subscription has a pattern, or is to an exchange.
	Address string
	// Time is when the message was stored, in Unix milliseconds on the cluster's clock.
	Time    int64
	Payload []byte // must not be modified
	// Tail is set for a large message, and supplies the TailSize bytes that follow Payload. An outcome closes it.
	Tail     DeliveryTail
	TailSize uint64
	// Buffer, if set, must be released once Payload has left the router's memory; until then it limits further deliveries.
	// Release may be called repeatedly and from any goroutine, including inside Consumer.Deliver.
	Buffer interface{ Release() }
	// Redelivered reports that the message may have been delivered before (first-acquirer=false).
	Redelivered bool
	// DeliveryCount is added to the delivery-count that the publisher set.
	DeliveryCount uint32
	// StoredAt is when a message with a time to live was stored, on this node's clock. It is zero for other messages.
	StoredAt time.Time
	// Gap, if set, reports dropped messages that no earlier delivery on this link has reported.
	Gap *GapReport
	// Stamp is set if the link belongs to a forwarding rule.
	Stamp *model.Stamp
	// Annotations, if set, is an encoded modified outcome with the message annotations from earlier attempts (AMQP 3.4.5).
	Annotations []byte
	// Encoded reports that Payload already reflects the fields above, and is sent as it is with message format Format.
	Encoded bool
	Format  uint32
	// ArrivedAt is when the delivery reached this router. It is zero if the message cannot go to another consumer instead.
	ArrivedAt time.Time
	// Stale is set by the router if another consumer may have got the message since. It is then sent as a redelivery.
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

// DeliveryTail is the Tail of a Delivery. Bytes that were read count against the store's memory until they are reported
// as Written.
type DeliveryTail interface {
	Tail
	Written(n int)
}

// SubscriptionInfo holds the effective settings of a subscription, for the attach response.
type SubscriptionInfo struct {
	Name            string
	Link            string // identifies this attach to the store; empty for a queue and at an edge
	Address         string // all addresses of a subscription, which the link may not have named; empty for a queue and at an edge
	StoredAddresses string // as in SubscriptionState
	Source          amqp.Source
	Properties      map[amqp.Symbol]any // the limits and the backlog
}

// SubscriptionState is the current state of a subscription, for a flow frame.
type SubscriptionState struct {
	Backlog         uint64 // messages
	Address         string // set after an edit, and reported before the first message of a new address
	StoredAddresses string // covers the messages from before an edit; empty once they are gone
	Properties      map[amqp.Symbol]any
}

// Consumer is the router's side of a subscriber link. The store calls its methods one at a time and in order, and never
// from within a Subscription method. They must not block. One call may still arrive after Subscription.Detach.
// At an edge, Drained and Unconfirmed may overlap with other calls.
type Consumer interface {
	// Attached is the first call if the attach succeeds.
	Attached(SubscriptionInfo)
	// Refused is the only call if the attach fails.
	Refused(*amqp.Error)
	// Deliver passes a message. It may cross with a reduction of the credit.
	Deliver(Delivery)
	// Settled reports that the outcomes of these deliveries are committed.
	Settled([]Handle)
	// Unconfirmed reports that the outcomes of these deliveries may have had no effect, because they came too late or
	// crossed a failover. Their messages may be delivered again, or may have been.
	Unconfirmed([]Handle)
	// Overdue reports that these deliveries must return because of the ack-timeout, or were lost in an edge's failover.
	// The consumer must take them back from the client and call Subscription.Outcome.
	Overdue([]Handle)
	// Drained reports that credit given with drain is used up. limit is seen + n of the Credit call that it answers. Credit
	// given concurrently remains valid, and is answered separately if it has drain set.
	Drained(limit uint64)
	// State reports a change in the backlog, the gap or the limits.
	State(SubscriptionState)
	// Ended is the last call. The link was stolen, the subscription was deleted, or the store ended the link.
	Ended(*amqp.Error)
}

// CondQueueBound ends or refuses the links of a queue that has got its first binding. They have had no delivery, and
// can subscribe again.
const CondQueueBound amqp.Symbol = "posthouse:queue-bound"

// Subscription is the store's side of a subscriber link. Its methods never block, and may be called from within the
// Consumer's.
type Subscription interface {
	// Credit allows n deliveries beyond the first seen calls of Consumer.Deliver. With drain set, Consumer.Drained follows
	// when the credit is used up or no message is available.
	Credit(seen uint64, n uint32, drain bool)
	// Outcome reports the client's outcome for a delivery. nil means the source's default outcome (AMQP 3.5.3), which does
	// not count toward max-deliveries.
	Outcome(h Handle, state amqp.DeliveryState)
	// Unseen reports, before its outcome, that a delivery may not have reached the client. Its Gap then goes with another.
	Unseen(h Handle)
	// LateOutcome reports that the client is done with a delivery that was passed to Consumer.Overdue. state is nil if it
	// gave no outcome. Accepted and rejected can still take effect (G16). No confirmation follows.
	LateOutcome(h Handle, state amqp.DeliveryState)
	// Extend reports that the client is still at work on a delivery, whose ack-timeout starts again.
	Extend(h Handle)
	// Oversized is the outcome of a delivery that was not sent because its size exceeds the link's limit. The message
	// stays stored for other links.
	Oversized(h Handle, size, limit uint64)
	// Detach ends the link. done is called once: when earlier outcomes are committed and, if the detach deletes the
	// subscription, it is deleted, or after a timeout. Its error is why the subscription could not be deleted.
	// Deliveries without an Outcome are redelivered with a higher delivery-count, but no failure is counted.
	Detach(e DetachInfo, done func(*amqp.Error))
	// ParentEnded reports that the session or connection of a detached link has ended too.
	ParentEnded(e EndEvent)
}

// DetachInfo describes how a link ended.
type DetachInfo struct {
	// Closed reports that the peer's detach had closed=true.
	Closed bool
	// Abnormal reports that the detach carried an error or answered the router's own, or that the link was lost. Closed is
	// then ignored.
	Abnormal bool
	Event    EndEvent
}

// EndEvent is the event that ended a link. The order is that of the terminus expiry policies (AMQP 3.5.6).
type EndEvent uint8

const (
	LinkDetach EndEvent = iota + 1
	SessionEnd
	ConnectionClose
)
