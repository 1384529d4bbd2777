package rpc

import (
	"strconv"

	"github.com/posthouse/posthouse/waypoint/model"
)

// Attach joins a subscription to this router's link (agent to leader). A generation is attached at most once in a session.
type Attach struct {
	Sub  uint64 // the subscription's id
	Gen  uint64 // the link's generation, given by meta; a shard takes only the highest it has seen
	Name string // for log and `show`: what the link belongs to
	// Credit is how many deliveries may be made in this session, as Credit.Limit. What is held does not count.
	Credit  uint64
	Drain   bool
	Unacked []UnackedDelivery // deliveries of this generation that are not settled: they count as in flight
	// Parked are positions that this generation has said to be undeliverable here, also in outcomes that Committed does not answer yet: the
	// leader keeps them for another link.
	Parked []uint64
	// InDoubt are positions that the client has from an earlier generation and is undecided about: Attached says which are still to be confirmed. What
	// it has decided about is in Held, with an outcome behind the Attach.
	InDoubt []uint64
}

// UnackedDelivery is a delivery that a router holds.
type UnackedDelivery struct {
	Seq        uint64
	Attempts   uint32
	GapVersion uint64
}

// AttachPrefix goes before an Attach of the same generation, as often as need be, with what does not fit into that (agent to leader).
type AttachPrefix struct {
	Sub, Gen uint64
	Unacked  []UnackedDelivery
	Parked   []uint64
}

// ReattachDone tells that all that this router holds, on any link, was named in this session (agent to leader). What is shared by several links, and was
// not named, may go to others.
type ReattachDone struct{}

// MaxUnackedPerMessage bounds the deliveries and positions that one Attach or HeldBefore names, so that it fits into a body.
const MaxUnackedPerMessage = 32 << 10

// Attached answers Attach (leader to agent). Deliveries follow it.
type Attached struct {
	Sub, Gen uint64
	Status   SubscriptionStatus
	Pending  []uint64 // of Attach.Asked; they are delivered again, before anything that was not delivered yet
}

// SubscriptionStatus is what a subscriber is told about its subscription.
type SubscriptionStatus struct {
	Messages, Bytes uint64 // the backlog
	OldestMs        uint64 // age of the oldest message of it
	GapVersion      uint64
	GapMessages     uint64 // given up and not heard of yet
	GapTotal        uint64 // given up ever
	Limits          model.Limits
	PausedUntil     uint64 // until then, Unix milliseconds, nothing is delivered; UntilResumed: until an operator says so
}

// StatusUpdate tells a subscription's state when it has changed (leader to agent).
type StatusUpdate struct {
	Sub, Gen uint64
	Status   SubscriptionStatus
}

// Credit sets how many deliveries may be made (agent to leader). Limit counts deliveries since the Attach of this session; it
// may go down, then what is under way is simply too much. Drain: use the credit up or tell Drained.
type Credit struct {
	Sub, Gen uint64
	Limit    uint64
	Drain    bool
}

// Drained tells that there is nothing more to deliver for a Credit with Drain: the credit up to Limit is used (leader to agent).
// The limit stays: no delivery follows before a Credit with a higher one.
type Drained struct {
	Sub, Gen uint64
	Limit    uint64
}

// Deliver is one delivery (leader to agent).
type Deliver struct {
	Sub, Gen    uint64
	Seq         uint64
	Attempts    uint32     // unsuccessful attempts reported before this one; with Seq it identifies the delivery
	Interrupted uint32     // further attempts that may have been lost with a router; delivery-count includes both
	Redelivered bool       // it may have been seen before: first-acquirer=false
	Time        int64      // when it was kept, Unix milliseconds
	Gap         *model.Gap // what was given up and not heard of yet, if that has grown since it was last told
	Address     string
	Payload     []byte
	TailSize    uint64 // how many bytes follow Payload in a large message, to be asked for with Fetch; else 0
	AgeMS       uint64 // how long it was kept, in milliseconds, if it has a time to live; else 0
	Annotations []byte // what earlier outcomes have put into its annotations: a modified outcome, encoded; at most MaxExtra
}

// OutcomeState is the state that a delivery ended in.
type OutcomeState uint8

// States. Numbers are part of the format.
const (
	Accepted OutcomeState = 1
	Released OutcomeState = 2
	Modified OutcomeState = 3
	Rejected OutcomeState = 4
)

func (s OutcomeState) String() string {
	switch s {
	case Accepted:
		return "accepted"
	case Released:
		return "released"
	case Modified:
		return "modified"
	case Rejected:
		return "rejected"
	}
	return "outcome-" + strconv.Itoa(int(s))
}

// Flags of a modified outcome.
const (
	FlagFailed        uint8 = 1 // delivery-failed: raises delivery-count and, without FlagUncounted, the failure count
	FlagUndeliverable uint8 = 2 // undeliverable-here: not to this link again
	FlagUncounted     uint8 = 4 // the consumer did not report the failure, so it does not count toward max-deliveries
	FlagOversized     uint8 = 8 // with FlagUndeliverable: the router did not send it, because of the link's max-message-size
)

// Outcome tells how deliveries ended (agent to leader). It is answered by Committed, also if the delivery is no longer there.
type Outcome struct {
	Sub, Gen uint64
	Items    []OutcomeItem
}

// OutcomeItem is the outcome of one delivery.
type OutcomeItem struct {
	Seq        uint64
	Attempts   uint32 // as delivered: an outcome for a count already passed is answered and ignored
	GapVersion uint64 // of the gap that came with the delivery, 0 if none: confirming it confirms that gap as heard
	State      OutcomeState
	Flags      uint8
	Encoded    []byte // the outcome as it came, encoded, if it says more than State and Flags; at most MaxExtra

	Size, Limit uint64 // with FlagOversized: the size of the delivery and the link's max-message-size, in bytes
}

// MaxOutcomeBytes bounds OutcomeItem.Extra.
const MaxOutcomeBytes = 4 << 10

// OutcomeAck tells that outcomes are in the shard's state (leader to agent).
type OutcomeAck struct {
	Sub, Gen uint64
	Items    []DeliveryID
}

// DeliveryID names a delivery.
type DeliveryID struct {
	Seq      uint64
	Attempts uint32
}

// Detach ends the link, not the subscription (agent to leader). Left answers when the outcomes before it are committed; what is still unsettled
// goes back to its place.
type (
	Detach   struct{ Sub, Gen uint64 }
	Detached struct{ Sub, Gen uint64 }
)

// LinkEnded tells that this generation is over: another took its place, or the subscription is gone (leader to agent). It also answers
// an Attach that is refused.
type LinkEnded struct {
	Sub, Gen    uint64
	Condition   string // AMQP error condition: amqp:link:stolen, amqp:resource-deleted, ...
	Description string
}

// DeliveryWindow sets how many bytes of delivered payloads and notes this router takes in this session, counted from its beginning (agent to
// leader). A delivery may pass it once; none follows until it is raised. A session begins with none.
type DeliveryWindow struct {
	Bytes uint64
}
