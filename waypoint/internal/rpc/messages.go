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

// This file defines the session messages that are framed by hand; see framed. All others are in pb/session.proto.
//
// A message larger than MaxInlineBytes is split into a head, which has everything that the waypoint must inspect, and a
// tail. The router first uploads the tail in parts (UploadPart), which are committed one by one. It then publishes the head like
// any other message, with a reference to the upload. On the way out, Deliver carries the head, and the router fetches the
// tail in chunks (TailChunk) as its consumer reads it.

// Size limits of session messages.
const (
	// MaxInlineBytes is the size of the largest message that is published without an upload.
	MaxInlineBytes = 1 << 20
	// MaxMovedBytes takes the place of MaxInlineBytes for a message that a shard moves. A dead letter gains annotations,
	// and they must stay in the head, so they could not be uploaded with a tail.
	MaxMovedBytes = MaxInlineBytes + 64<<10
	// MaxPartBytes bounds the payload of an UploadPart or a TailChunk.
	MaxPartBytes = 256 << 10
	// MaxFetchBytes bounds the range that one pb.FetchTail requests.
	MaxFetchBytes = 1 << 20
	// MaxOutcomeBytes bounds OutcomeItem.Encoded and Deliver.Annotations.
	MaxOutcomeBytes = 4 << 10
	// MaxUnackedPerMessage bounds the lists of a pb.Attach or pb.AttachPrefix, so that it fits into a packet.
	MaxUnackedPerMessage = 32 << 10
	// MaxLeaseAddresses bounds the addresses in a pb.LeaseUpdate, so that it fits into a packet whatever their lengths.
	MaxLeaseAddresses = 1000
)

// PublishBatch carries consecutive messages of the session's publish stream (client to leader).
type PublishBatch struct {
	Items []PublishItem
}

// PublishItem is one message of a PublishBatch.
type PublishItem struct {
	// StreamSeq is the message's sequence number in the publish stream. The numbers have no gaps.
	StreamSeq uint64
	// Canceled means that the router has already reported an unknown outcome to the publisher. Unless the shard has applied
	// StreamSeq, it records a refusal. Address and Payload are empty.
	Canceled bool
	// ToQueue means that the address is a queue. The shard refuses the message if the queue no longer exists, even if
	// other subscriptions match.
	ToQueue bool
	// NoLease means that the router chose the shard without a lease, so by a policy that may be outdated. The shard
	// refuses the message if it has no subscription on the address, because another shard may have one.
	NoLease bool
	// Transaction means that Payload is an encoded pb.TransactionPart, or its end after pb.TransactionFragment messages.
	// The part is refused or takes effect as a whole. Of the remaining fields, it uses Client, User and Resumes.
	Transaction bool
	Address     string
	// Payload is the encoded AMQP message, or the head of a large one.
	Payload []byte
	// Upload identifies the completed upload with the tail of a large message, and TailSize is its length in bytes. Both
	// are 0 if Payload is the whole message.
	Upload, TailSize uint64
	// TargetSub restricts the message to one subscription; 0 means all. If that subscription is gone, the message goes to
	// the address's queue, or is refused.
	TargetSub uint64
	// DeadLetterOf is that of store.Publish.
	DeadLetterOf uint64
	// Client identifies the publisher. It is sent only if it differs from that of the previous item.
	Client selector.ClientHash
	// User is the publisher's user, or empty for the system's own messages; see also MovedFor. It is sent like Client.
	User string
	// Resumes marks the first item that the router sends for a Publisher after the leader has deferred it.
	Resumes bool
	// DiscardUnmatched and HasReceiver are those of store.Publish.
	DiscardUnmatched, HasReceiver bool
	// Key identifies the message for deduplication. It may be nil.
	Key *model.DedupKey
	// Origin is that of store.Publish.
	Origin *model.Origin
}

// MovedFor precedes a user's name in PublishItem.User if a shard moves the message out of that user's subscription. The user
// is charged, but its moves take turns apart from its publishes. A shard runs one move at a time, so a move that waited
// behind those would hold up the dead letters of all users.
const MovedFor = "$moved-for:"

// IsMoved reports whether a publish with the given user is a dead letter or a requeued message.
func IsMoved(user string) bool { return strings.HasPrefix(user, MovedFor) }

// OverLimit is the Condition of most refusals. Their Reason says which limit was reached.
const OverLimit = string(amqp.ErrCondResourceLimitExceeded)

// RetryAfterMs is the delay that a leader suggests to a refused publisher.
const RetryAfterMs = 1000

// LimitDiskShare is the LimitName of a refusal that keeps the last of the disk for other users.
const LimitDiskShare = "disk share"

// LimitUploadSpace is the LimitName of a refusal that keeps unfinished large messages from filling the disk.
const LimitUploadSpace = "upload space"

// Publisher is the party that takes turns in a publish stream: a user, or one client if it has no login.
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

// PublishAck acknowledges all publishes of the stream up to and including Through (leader to client). They are stored,
// except for those listed.
type PublishAck struct {
	Through    uint64
	Exceptions []PublishException
}

// PublishException identifies a publish that was not stored.
type PublishException struct {
	StreamSeq uint64
	Refusal   *pb.Refusal // nil if the message was unmatched
}

// Unmatched reports whether no subscription matched the message. The rules for direct messages then apply.
func (e PublishException) Unmatched() bool { return e.Refusal == nil }

// UploadPart carries part of the tail of a large message (client to leader). The parts of an upload are contiguous and in
// order; a repeated part is acknowledged again.
//
// The first part is subject to admission, in place of the later publish. Further parts are refused only for lack of
// disk space, or if the shard has dropped the upload.
type UploadPart struct {
	Upload  uint64 // rises from 1 within a publish stream, and is never reused
	Offset  uint64 // of Payload within the tail
	Address string // to which the message will be published
	User    string // see PublishItem.User
	Payload []byte // at most MaxPartBytes
}

// Deliver carries one message to a link (leader to client).
type Deliver struct {
	Sub, Gen    uint64
	Seq         uint64     // the message's position in the shard
	Attempts    uint32     // unsuccessful attempts reported before this one; with Seq it identifies the delivery
	Interrupted uint32     // further attempts that may have been lost with a router; delivery-count includes both
	Redelivered bool       // the consumer may have seen the message: first-acquirer=false
	Time        int64      // when the message was stored, in Unix milliseconds
	Gap         *model.Gap // drops that no other outstanding delivery reports, or nil; byte counts are not sent
	Address     string     // where the message was published; empty unless the subscription has a pattern
	Payload     []byte     // the encoded AMQP message, or the head of a large one
	// PayloadID, if not 0, lets the session send Payload once for several deliveries; see payloadCache. All messages of
	// a session with the same ID must have the same bytes, and Payload must not be empty.
	PayloadID   uint64
	TailSize    uint64 // bytes that follow Payload, to be requested with pb.FetchTail
	AgeMS       uint64 // how long the message was stored, if it has a TTL; otherwise 0
	Annotations []byte // an encoded modified outcome with the annotations of earlier outcomes
	Bucket      uint16 // for a message with a group-id on a shared cursor, the hash of that from 1 to dispatch.Buckets; otherwise 0

	Stamp *model.Stamp // nil unless the link forwards; see pb.Attach
}

// TailChunk responds to pb.FetchTail (leader to client).
type TailChunk struct {
	Sub, Gen  uint64
	Seq       uint64
	Offset    uint64 // of Payload within the tail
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
	Attempts uint32 // as in the Deliver; the outcome of a superseded attempt is acknowledged and ignored
	State    OutcomeState
	Flags    uint8
	Delay    uint32 // with FlagDelayed, in milliseconds
	Encoded  []byte // the consumer's AMQP outcome, if it has more than State and Flags express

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
	FlagFailed        uint8 = 1   // delivery-failed: raises delivery-count and, without FlagUncounted, the failure count
	FlagUndeliverable uint8 = 2   // undeliverable-here: the message must not go to this link again
	FlagUncounted     uint8 = 4   // the consumer did not report the failure, so it does not count toward max-deliveries
	FlagOversized     uint8 = 8   // with FlagUndeliverable: the router did not send it, because of the link's max-message-size
	FlagOverdue       uint8 = 16  // an ack-timeout has started or continued the link's probation; also set on a released outcome
	FlagAbandoned     uint8 = 64  // with FlagFailed: see store.Abandoned
	FlagDelayed       uint8 = 128 // the consumer has chosen when the message comes again
)

// FlagLate marks an accepted or rejected outcome of a delivery that the ack-timeout had taken back. It is sent once, and
// gets no OutcomeAck: a new leader could not use it. It shares its byte with the flags above.
const FlagLate uint8 = 32

// OutcomeAck reports that the leader is done with outcomes (leader to client). They are committed, unless Ignored is set.
type OutcomeAck struct {
	Sub, Gen uint64
	// Ignored means that the link no longer had the deliveries. Another consumer may get the messages, or may have had them.
	// The leader cannot tell that from the repeat of a committed outcome, so it ignores those too.
	Ignored bool
	Items   []DeliveryID
}

// DeliveryID identifies one attempt to deliver a message to a subscription.
type DeliveryID struct {
	Seq      uint64
	Attempts uint32
}
