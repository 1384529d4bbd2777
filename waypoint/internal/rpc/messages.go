package rpc

import (
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file defines messages of a session, which connects a router's store client ("client" below) to the leader of a shard. The
// messages here are encoded by hand in frames.go, and the others are in pb/session.proto. In all of them, Sub is a subscription's
// ID, and Gen is the generation, which tells apart the links that attach to that subscription.
//
// An AMQP message larger than MaxInlineBytes is split into a head, which has everything that the store must inspect, and a tail,
// which is the rest:
//
//  1. The router uploads the tail in parts (UploadPart), which the shard commits individually. A tail of 3 MiB takes at least 12
//     parts of up to 256 KiB.
//  2. The router publishes the head like any other message, with a reference to the upload.
//  3. On delivery, Deliver carries the head, and the router fetches the tail in chunks (TailChunk) as the consumer reads.

// Size limits of session messages.
const (
	// MaxInlineBytes is the size of the largest message that is published without an upload.
	MaxInlineBytes = 1 << 20
	// MaxMovedBytes replaces MaxInlineBytes for a moved message (a dead letter or a requeued message, which a shard itself
	// publishes). The limit is higher because a dead letter gains annotations, which must stay in the head.
	MaxMovedBytes = MaxInlineBytes + 64<<10
	// MaxPartBytes bounds the payload of an UploadPart or a TailChunk.
	MaxPartBytes = 256 << 10
	// MaxFetchBytes bounds the range that one pb.FetchTail requests.
	MaxFetchBytes = 1 << 20
	// MaxOutcomeBytes bounds OutcomeItem.Encoded and Deliver.Annotations.
	MaxOutcomeBytes = 4 << 10
	// MaxUnackedPerMessage bounds the unacknowledged deliveries that one pb.Attach or pb.AttachPrefix lists, so that the message
	// fits into a packet.
	MaxUnackedPerMessage = 32 << 10
	// MaxLeaseAddresses bounds the addresses in a pb.LeaseUpdate, so that the update fits into a packet even with the longest
	// addresses.
	MaxLeaseAddresses = 1000
)

// PublishBatch carries consecutive messages of a publish stream, the numbered sequence of one router's publishes to one shard
// (client to leader).
type PublishBatch struct {
	Items []PublishItem
}

// PublishItem is one message of a PublishBatch.
type PublishItem struct {
	// StreamSeq is the message's sequence number in the publish stream. The numbers have no gaps.
	StreamSeq uint64
	// Canceled marks a placeholder for a message that the router no longer wants stored, having told the publisher that the
	// outcome is unknown. The shard records a refusal, unless it has already applied this StreamSeq. Address and Payload are
	// empty.
	Canceled bool
	// ToQueue means that the address is a queue. The shard refuses the message if the queue no longer exists, even if
	// other subscriptions match.
	ToQueue bool
	// NoLease means that the router had no lease from the meta group, and so chose the shard by a policy that may be outdated. If
	// this shard has no subscription on the address, the shard refuses the message, because another shard may have such a
	// subscription.
	NoLease bool
	// Transaction means that Payload is not an AMQP message, but this shard's share of a transaction (pb.TransactionPart). If
	// earlier pb.TransactionFragment messages carried the start of that part, Payload is the rest. The part is refused or takes
	// effect as a whole. Of the fields below Payload, only Client, User and Resumes apply.
	Transaction bool
	Address     string
	// Payload is the encoded AMQP message, or the head of a large message.
	Payload []byte
	// Upload identifies the completed upload that holds the tail of a large message, and TailSize is the tail's length in bytes.
	// Both are 0 if Payload is the whole message.
	Upload, TailSize uint64
	// TargetSub restricts the message to one subscription; 0 means all. If that subscription is gone, the message goes to
	// the address's queue, or is refused.
	TargetSub uint64
	// DeadLetterOf, if not 0, is the subscription that dead-lettered the message. That subscription does not get the message
	// again.
	DeadLetterOf uint64
	// Client identifies the publisher. The field is encoded only if different from the previous item's Client.
	Client selector.ClientHash
	// User is the publisher's user, or empty for the system's own messages; see also MovedFor. Like Client, the field is normally
	// encoded only when the value changes.
	User string
	// Resumes ends a deferral. Once the leader has deferred (refused for now) an item, it also defers the later items of the same
	// Publisher, to keep them in order. The router resends these items, and sets Resumes on the first.
	Resumes bool
	// DiscardUnmatched and HasReceiver apply only to messages that a broker rule brings from an external broker. DiscardUnmatched
	// lets the shard discard a message that no consumer would get, instead of leaving the message at the broker. HasReceiver
	// means that a non-durable receiver may get the message. See store.Publish.
	DiscardUnmatched, HasReceiver bool
	// Key, if not nil, identifies the message for deduplication.
	Key *model.DedupKey
	// Origin is set, instead of Key, to deduplicate a message that another cluster forwards.
	Origin *model.Origin
}

// MovedFor is the prefix of PublishItem.User for a dead letter or a requeued message. The rest names the user who is charged for
// the message. The prefix gives these moves their own Publisher, so that they do not wait behind that user's publishes. Such a
// wait could delay the dead letters of other users too, because a shard runs only a few moves at a time.
const MovedFor = "$moved-for:"

// IsMoved reports whether a publish with the given user is a dead letter or a requeued message.
func IsMoved(user string) bool { return strings.HasPrefix(user, MovedFor) }

// OverLimit is the Condition of most refusals. The refusal's Reason says which limit was reached.
const OverLimit = string(amqp.ErrCondResourceLimitExceeded)

// RetryAfterMs is the delay that a leader suggests to a refused publisher.
const RetryAfterMs = 1000

// LimitDiskShare is the LimitName of a refusal that reserves the remaining disk space for other users.
const LimitDiskShare = "disk share"

// LimitUploadSpace is the LimitName of a refusal that keeps unfinished large messages from filling the disk.
const LimitUploadSpace = "upload space"

// Publisher identifies a user, or a single client if the client has no login. It is the fairness key within a publish stream: the
// publishers of a stream take turns, so that one publisher cannot starve the others.
type Publisher struct {
	user   string
	client selector.ClientHash
}

// NewPublisher returns the Publisher of a user's client.
func NewPublisher(user string, client selector.ClientHash) Publisher {
	if account.IsUser(user) || IsMoved(user) {
		return Publisher{user: user}
	}
	return Publisher{client: client}
}

// Publisher returns the item's Publisher.
func (p *PublishItem) Publisher() Publisher { return NewPublisher(p.User, p.Client) }

// PublishAck acknowledges all publishes of the stream up to and including Through (leader to client). All these messages are
// stored, except for the Exceptions.
type PublishAck struct {
	Through    uint64
	Exceptions []PublishException
}

// PublishException identifies a publish that was not stored.
type PublishException struct {
	StreamSeq uint64
	Refusal   *pb.Refusal // nil if the message was unmatched
}

// Unmatched reports whether no subscription matched the message. As for a direct message, the non-durable
// subscribers then decide the outcome.
func (e PublishException) Unmatched() bool { return e.Refusal == nil }

// UploadPart carries part of the tail of a large message (client to leader). The parts of an upload are contiguous and in order;
// a repeated part is acknowledged again.
//
// The shard decides whether to admit a large message when the first part arrives, and not when the head is published later.
// Further parts are refused only for lack of disk space, or if the shard has dropped the upload.
type UploadPart struct {
	Upload  uint64 // rises from 1 within a publish stream, and is never reused
	Offset  uint64 // the byte offset of Payload within the tail
	Address string // where the message will be published
	User    string // the publisher's user, as in PublishItem.User
	Payload []byte // at most MaxPartBytes
}

// Deliver carries one message to a link (leader to client).
type Deliver struct {
	Sub, Gen    uint64
	Seq         uint64     // the message's position in the shard
	Attempts    uint32     // unsuccessful attempts reported before this one; with Seq it identifies the delivery
	Interrupted uint32     // possible further attempts, such as those of lost routers; delivery-count is Attempts plus this
	Redelivered bool       // the consumer may have seen the message, so first-acquirer is false
	Time        int64      // when the message was stored, in Unix milliseconds
	Gap         *model.Gap // drops that no other outstanding delivery reports, or nil; byte counts are not sent
	// Address is where the message was published, or empty if the subscription implies the address. Address is set for a pattern,
	// and for a bound queue.
	Address string
	Payload []byte // the encoded AMQP message, or the head of a large message
	// PayloadID, if not 0, lets the session send Payload once for several deliveries; see payloadCache. All messages of
	// a session with the same ID must have the same bytes, and Payload must not be empty.
	PayloadID   uint64
	TailSize    uint64 // bytes that follow Payload, to be requested with pb.FetchTail
	AgeMS       uint64 // the message's age in milliseconds, which the router subtracts from the TTL; 0 without an expiry
	Annotations []byte // the annotations that earlier outcomes added to the message, encoded as a modified outcome
	// Bucket identifies the message group in a shared subscription or queue. It is the hash of the group-id, from 1 to
	// dispatch.Buckets, or 0 if the subscription is exclusive or the message has no group-id.
	Bucket uint16

	// Stamp lets the receiving cluster of a forwarding rule store the message once and in order. It is nil on other links.
	Stamp *model.Stamp
}

// TailChunk responds to pb.FetchTail (leader to client).
type TailChunk struct {
	Sub, Gen  uint64
	Seq       uint64
	Offset    uint64 // the byte offset of Payload within the tail
	Payload   []byte // at most MaxPartBytes
	PayloadID uint64 // as in Deliver
	Gone      bool   // the message was dropped meanwhile, so no more chunks follow
}

// Outcome reports the outcomes of deliveries (client to leader). The leader acknowledges every item with an OutcomeAck,
// even if the delivery no longer exists.
type Outcome struct {
	Sub, Gen uint64
	Items    []OutcomeItem
}

// OutcomeItem is the outcome of one delivery.
type OutcomeItem struct {
	Seq      uint64
	Attempts uint32 // copied from Deliver; if the message has been sent again since, the outcome is acknowledged but ignored
	State    OutcomeState
	Flags    uint8
	Delay    uint32 // with FlagDelayed: the redelivery delay, in milliseconds
	Encoded  []byte // the consumer's AMQP outcome, if State and Flags cannot express all of the outcome

	Size, Limit uint64 // with FlagOversized: the size of the delivery and the link's max-message-size, in bytes
}

// OutcomeState is a terminal delivery state (AMQP 3.4).
type OutcomeState uint8

// The values are part of the wire format.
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

// Flags of a modified outcome (AMQP 3.4.5).
const (
	FlagFailed        uint8 = 1 // delivery-failed: raises delivery-count and, without FlagUncounted, the failure count
	FlagUndeliverable uint8 = 2 // undeliverable-here: the message must not go to this link again
	FlagUncounted     uint8 = 4 // with FlagFailed: the message may not be at fault, so max-deliveries ignores the failure
	// With FlagUndeliverable: the router did not send the message, which exceeds the link's max-message-size.
	FlagOversized uint8 = 8
	// FlagOverdue means that an ack-timeout has put or kept the link on probation, where the link gets one delivery at a time.
	// The flag can also be set on a released outcome.
	FlagOverdue   uint8 = 16
	FlagAbandoned uint8 = 64  // with FlagFailed: the link ended with the message unsettled, so the failure is only presumed
	FlagDelayed   uint8 = 128 // the consumer has chosen the redelivery delay; see OutcomeItem.Delay
)

// FlagLate marks an accepted or rejected outcome that arrived after the ack-timeout had revoked the delivery. A late outcome is
// sent once and gets no OutcomeAck, because resending it to a new leader would be of no use. FlagLate is a bit of
// OutcomeItem.Flags, like the flags above.
const FlagLate uint8 = 32

// FlagsGapOmitted marks an item that is not an outcome: the delivery is still in flight, but was sent without its gap report,
// because the message had no room for the report. Like a late outcome, the item is sent once and gets no OutcomeAck. If the
// item is lost with its session, the link's next Attach tells the leader the same. The item's State is Released.
const FlagsGapOmitted = FlagLate | FlagOversized

// OutcomeAck reports that the leader has processed outcomes (leader to client). The outcomes are committed, unless Ignored is
// set.
type OutcomeAck struct {
	Sub, Gen uint64
	// Ignored means that the outcomes had no effect, because the link no longer held the deliveries. Another consumer may get the
	// messages, or may already have received them. Ignored is also set for the retry of an outcome that was already committed,
	// because the leader cannot tell the two cases apart.
	Ignored bool
	Items   []DeliveryID
}

// DeliveryID identifies one attempt to deliver a message to a subscription.
type DeliveryID struct {
	Seq      uint64
	Attempts uint32
}
