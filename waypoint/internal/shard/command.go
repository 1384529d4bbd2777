package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Command is a batch of operations that the leader proposes as one Raft entry. Every replica applies the operations in the order
// of the fields, and skips the same stale or invalid operations.
//
// The operations act on feeds and cursors. A feed is the ordered log of the messages stored for one view (an address or pattern,
// with an optional selector). A cursor is the state of one subscription, including its position in a feed. A seq is a message's
// sequence number in the shard. See doc.go for the other terms.
//
// A command carries everything that Apply would otherwise have to read from disk or decide: the message and byte totals of each
// range of messages, whether a publish is stored, and which messages a limit drops.
type Command struct {
	// Fork gives a subscription a private copy of a feed that it shares with others; see rebind.go. The leader has read the
	// records to copy beforehand (Machine.ReadFork). Fork is applied first, so that no other operation of the command can have
	// changed these records since that read.
	Fork               []*Fork
	OpenStream         []*OpenStream
	DeleteStream       []uint64 // stream IDs
	CreateCursor       []CreateCursor
	Share              []uint64 // subscriptions that become shared, permanently
	DeleteCursor       []uint64 // subscriptions
	SetLimits          []SetLimits
	Attach             []*Attach
	Detach             []*Detach
	JoinShared         []*JoinShared
	LeaveShared        []*LeaveShared
	AckRefusals        []*AckRefusals
	Ack                []Ack
	FailDelivery       []FailDelivery
	Interrupt          []*Interrupt
	Annotate           []*Annotate
	FlagSuperseded     []*FlagSuperseded
	Rejected           []Ack // ranges to drop with CauseRejected
	Drop               []Drop
	AckGap             []*AckGap
	ReportReplaced     []*ReportReplaced
	ResumeCursor       []uint64 // suspended subscriptions that receive new messages again
	RaiseHighWaterMark []*RaiseHighWaterMark
	Prepend            []*Prepend
	// Seek is applied before Trim, so that Trim does not delete the messages that a seek has put back into a backlog.
	Seek            []Seek
	Trim            []Trim
	AbortUpload     []UploadID
	DeleteDedupPage []uint64 // page numbers
	Publish         []StreamPublish
	EndTransaction  []*EndTransaction
	// DeleteSource lists the IDs of sources to delete from the SourceTable. A source is a subscription in another cluster that
	// forwards messages here. A source that this same command has used is not deleted.
	DeleteSource  []uint64
	Redeliver     []Redeliver
	SuspendCursor []SuspendCursor
	Evict         []Drop // messages that this command's publishes push over a limit
	// EditDrops is applied after all operations that drop messages, so that it can edit this command's own drops.
	EditDrops []EditDrops
	// Part uploads pieces of large messages. The leader has predicted the seqs of this command's publishes, and the first part of
	// an upload also consumes a seq. Part is therefore applied after Publish, where it cannot shift the predicted seqs.
	Part        []Part
	SetStatus   []SetStatus
	Rename      []*Rename
	Rebind      []*Rebind
	Recover     *Recover // Recover is applied only by a recovery or restore, while the node is offline.
	MetaRequest uint64   // The number of the request from the meta group that this command carries out, or 0.
}

// These infrequent operations are protobuf messages, and are documented in shard.proto. For Prepend, which adds older messages to
// the front of a feed for replay, see also history.go.
type (
	OpenStream         = pb.ShardOpenStream
	Attach             = pb.ShardAttach
	Detach             = pb.ShardDetach
	JoinShared         = pb.ShardJoinShared
	LeaveShared        = pb.ShardLeaveShared
	AckRefusals        = pb.ShardAckRefusals
	Interrupt          = pb.ShardInterrupt
	Annotate           = pb.ShardAnnotate
	FlagSuperseded     = pb.ShardFlagSuperseded
	AckGap             = pb.ShardAckGap
	ReportReplaced     = pb.ShardReportReplaced
	RaiseHighWaterMark = pb.ShardRaiseHighWaterMark
	Rename             = pb.ShardRename
	Fork               = pb.ShardFork
	Rebind             = pb.ShardRebind
	Prepend            = pb.ShardPrepend
	Recover            = pb.ShardRecover
)

// Empty reports whether the command has no operations.
func (c *Command) Empty() bool {
	return len(c.OpenStream)+len(c.DeleteStream)+len(c.CreateCursor)+len(c.Share)+len(c.DeleteCursor)+len(c.SetLimits)+
		len(c.Attach)+len(c.Detach)+len(c.JoinShared)+len(c.LeaveShared)+len(c.AckRefusals)+len(c.Ack)+len(c.FailDelivery)+len(c.FlagSuperseded)+
		len(c.Interrupt)+len(c.Annotate)+len(c.Rejected)+len(c.Drop)+len(c.AckGap)+len(c.ReportReplaced)+len(c.ResumeCursor)+
		len(c.Prepend)+len(c.Seek)+len(c.DeleteSource)+len(c.Redeliver)+len(c.EditDrops)+len(c.Fork)+len(c.Rebind)+
		len(c.RaiseHighWaterMark)+len(c.Trim)+len(c.AbortUpload)+len(c.DeleteDedupPage)+len(c.Publish)+len(c.Evict)+
		len(c.SuspendCursor)+len(c.Part)+len(c.SetStatus)+len(c.Rename)+len(c.EndTransaction) == 0 && c.MetaRequest == 0 &&
		c.Recover == nil
}

// Reset empties the command. It keeps the memory of the per-message operations for reuse.
func (c *Command) Reset() {
	clear(c.Publish) // release the payloads
	clear(c.Part)
	*c = Command{Ack: c.Ack[:0], FailDelivery: c.FailDelivery[:0], Rejected: c.Rejected[:0], Drop: c.Drop[:0],
		Trim: c.Trim[:0], Evict: c.Evict[:0], Publish: c.Publish[:0], Part: c.Part[:0]}
}

// CreateCursor creates a subscription's cursor at the head of the view's feed, and creates the feed if necessary. The operation
// is ignored if the cursor exists.
type CreateCursor struct {
	Sub      uint64 // subscription ID, never reused
	Address  string // an address or a pattern
	Limits   model.Limits
	Owner    string
	Name     string
	Selector string // empty to receive every message of the address
	// Definition is the meta group's encoded description of the subscription. The shard keeps it so that meta can rebuild the
	// subscription if a recovery has lost meta's own record.
	Definition string
}

// NewCursor converts s, the meta group's request to start a cursor, to a CreateCursor. For a shared subscription, the caller must
// also add the subscription to Command.Share.
func NewCursor(s *pb.StartCursor) CreateCursor {
	limits, _ := model.DecodeLimits(s.Limits) // The error is ignored, because package rpc has already validated the limits.
	return CreateCursor{
		Sub: s.Sub, Address: s.Address, Selector: s.Selector, Limits: limits.Enforced(), Owner: s.Owner, Name: s.Name,
		Definition: string(s.Definition),
	}
}

func (s *CreateCursor) view() View { return View{Address: s.Address, Selector: s.Selector} }

// SetLimits replaces a subscription's limits. Messages over the new limits remain until a Drop removes them.
type SetLimits struct {
	Sub    uint64
	Limits model.Limits
}

// SetStatus replaces a subscription's status.
type SetStatus struct {
	Sub    uint64
	Status SubscriptionStatus
}

// SuspendCursor stops a subscription from receiving the messages after At. Until the cursor is resumed, these messages count as
// dropped for Cause. The cursor must not have settled (acknowledged or dropped) any message after At. The operation is ignored if
// the cursor is already suspended.
type SuspendCursor struct {
	Sub   uint64
	Cause model.Cause
	At    Position
}

// Ack acknowledges ranges of messages. Messages that are already settled keep their first outcome.
type Ack struct {
	Sub    uint64
	Ranges []Range
}

// Drop drops ranges of messages from a backlog. Messages that are already settled keep their first outcome.
type Drop struct {
	Sub    uint64
	Cause  model.Cause
	Ranges []Range
}

// Totals returns the sum of the ranges' totals.
func (d *Drop) Totals() Totals { return sumOf(d.Ranges) }

func sumOf(ranges []Range) (t Totals) {
	for _, r := range ranges {
		t = t.Add(r.Totals())
	}
	return t
}

// EditDrops changes a subscription's drop log; see drops.go. A suspended cursor drops new messages without logging them, so
// EditDrops first adds any such drops to the log.
type EditDrops struct {
	Sub    uint64
	Ranges []Range // the dropped messages in these ranges stop being recoverable
	Moved  bool    // Moved records the messages in Ranges as moved to another backlog. Otherwise they are recorded as erased.
	Shrink uint64  // Shrink is the number of extents (entries of the log) to eliminate, by merging them or by reducing them to sums.
}

// Redeliver gives a subscription a message that was dropped but is still stored (recoverable). It appends a copy of the message
// to the feed of Copy.Sub, and marks the original as redelivered. The copy is meant only for Copy.Sub, so the command must also
// drop the copy from the feed's other cursors. The fields from Address on are as in StreamPublish.
//
// The copy has no last-value key (StreamPublish.ValueKey). The copy goes to the end of the feed, so with a key it would supersede
// (replace) the backlog's other messages with that key, although these may be newer than the original.
type Redeliver struct {
	Original Range
	Copy     Copy

	Address       string // empty if the feed's view implies the address; see View.Recorded
	Expiry        Expiry
	Delay         Delay
	Group         uint64
	Priority      Priority
	Payload       []byte
	PayloadOffset int
}

// Copy marks a message as the redelivered copy of a dropped message. For the copy of a copy, Seq and Age refer to the message
// that was originally published.
type Copy struct {
	Sub uint64 // the only subscription that gets the copy; never 0
	Seq uint64 // the original's seq
	Age uint64 // the original's age when copied, in milliseconds
}

// IsForOther reports whether the message is a copy for a subscription other than sub. c may be nil.
func (c *Copy) IsForOther(sub uint64) bool { return c != nil && c.Sub != sub }

// FailDelivery sets the two counts and the retry time of an unacknowledged message. Neither count ever decreases, but RetryAt
// always replaces the earlier retry time.
type FailDelivery struct {
	Sub      uint64
	Seq      uint64
	Count    uint32 // unsuccessful deliveries, for the header's delivery-count
	Failures uint32 // failures that count toward max-deliveries, plus FlagRejected or FlagExhausted
	RetryAt  int64  // the end of the backoff, in elapsed milliseconds; 0 for none
}

// Trim deletes the messages in a range that no cursor needs. Messages that a cursor still needs remain.
type Trim struct {
	Feed  uint64 // feed ID
	Range Range
}

// Decision is the leader's admission decision for a publish.
type Decision uint8

// The values are part of the command format.
const (
	// DecisionStore stores the message in the address's unfiltered feed (the feed without a selector or pattern) and in
	// StreamPublish.FilteredFeeds, skipping any deleted feed.
	DecisionStore Decision = 0
	// DecisionNoSubscribers stores nothing. The publish still uses up its number in the publish stream (StreamPublish.Number).
	DecisionNoSubscribers Decision = 1
	// DecisionRefuse records StreamPublish.Refusal.
	DecisionRefuse Decision = 2
	// DecisionVoid records a refusal with model.ReasonCanceled, for a publish that its router abandoned.
	DecisionVoid Decision = 3
	// DecisionDuplicate accepts the publish without storing the message, because the message is already stored. If Apply finds no
	// record of the original, the decision acts as DecisionVoid.
	DecisionDuplicate Decision = 4
	// DecisionStoreSelected stores the message in FilteredFeeds only.
	DecisionStoreSelected Decision = 5
	// DecisionTransaction applies StreamPublish.Transaction; see transactions.go.
	DecisionTransaction Decision = 6
	// DecisionNotice is for a notice, which is a publish without a message that reports the drops of a subscription in another
	// cluster. Apply records StreamPublish.Origin; see upstream.go.
	DecisionNotice Decision = 7
)

// StreamPublish is one publish of a publish stream, the numbered sequence of publishes from one router to this shard.
type StreamPublish struct {
	Stream   uint64
	Number   uint64
	Decision Decision
	Address  string
	Refusal  *pb.Refusal // for DecisionRefuse
	Expiry   Expiry
	Delay    Delay
	Group    uint64 // a hash of the message's group-id; 0 for none
	Priority Priority
	ValueKey model.Digest // a hash of the message's address and last-value key; zero without a key

	// Payload is the message, or the start of a large message. Payload is not encoded for DecisionRefuse.
	Payload []byte
	// PayloadOffset is the offset of Payload in the encoded command. It is set by Decode and ignored by Encode.
	PayloadOffset int

	// Upload is the number of the upload that holds the rest of a large message, and TailSize is the size of that rest. Both are
	// zero if Payload is the whole message. The publish ends the upload, whatever the Decision. If the upload does not have
	// exactly TailSize bytes, a decision to store acts as DecisionVoid.
	Upload, TailSize uint64

	// Transaction is the operation that DecisionTransaction applies. If that operation prepares this shard's part of a
	// transaction, Payload holds the content of that part instead of a message.
	Transaction *Transaction

	// Key identifies the message for deduplication, or is nil.
	Key *DedupKey
	// Origin is set for a message that another cluster forwards.
	Origin *Origin

	// FilteredFeeds lists the feeds, other than the address's unfiltered feed, that store the message, in order of ID. See
	// Machine.FilteredFeeds.
	FilteredFeeds []FilteredFeed
}

// Size returns what the message adds to a feed's totals, excluding the cost of the address (Totals.WithAddress).
func (p *StreamPublish) Size() Totals { return Size(len(p.Payload) + int(p.TailSize)) }

// refusal returns p.Refusal, or an empty refusal if p.Refusal is nil.
func (p *StreamPublish) refusal() *pb.Refusal { return cmp.Or(p.Refusal, &pb.Refusal{}) }

// FilteredFeed names a feed whose selector or pattern matches a publish.
type FilteredFeed struct {
	Feed uint64
	Page DedupWindow // If nonzero, Page starts a new page of deduplication IDs in this feed, like DedupKey.Page.
}

// DedupKey identifies a message for deduplication, by its producer and message ID.
type DedupKey struct {
	Producer model.Digest // scoped to one user and address
	ID       model.Digest
	User     string // If this key starts a new page (see Page), the page's memory is charged to User.
	// Page, if nonzero, starts a new page with this deduplication window. A page is a batch of one producer's IDs that are
	// deleted together. If Page is zero, the ID goes into the producer's last page.
	Page DedupWindow
}

// Part appends bytes to an upload, ahead of the publish that names the upload. The operation is ignored unless Offset equals the
// upload's current size.
type Part struct {
	Stream  uint64
	Upload  uint64 // numbered from 1 within the stream
	Offset  uint64
	Payload []byte
	// PayloadOffset is the offset of Payload in the encoded command. It is set by Decode and ignored by Encode.
	PayloadOffset int
}

// UploadID identifies an upload. Command.AbortUpload deletes the identified upload and its parts.
type UploadID struct {
	Stream uint64
	Upload uint64
}

// Expiry is the lifetime that a publisher gave a message. The zero value never expires.
type Expiry struct {
	TTL   uint32 // milliseconds after the message is stored; 0 for none
	Until int64  // absolute expiry time in Unix milliseconds; 0 for none
}

// Deadline returns the elapsed time (the Raft group's monotonic time in milliseconds) at which a message expires, or 0 if the
// message never expires. stored is the elapsed time at which the message was stored. The timeline relates elapsed time to the
// wall clock, and the result is valid until the timeline changes.
func (e Expiry) Deadline(stored int64, timeline *clustertime.Timeline) (expires int64) {
	if e.Until != 0 {
		expires = timeline.WallDeadline(e.Until)
	}
	if e.TTL > 0 {
		if at := timeline.Deadline(stored, int64(e.TTL)); expires == 0 || at < expires {
			expires = at
		}
	}
	return expires
}

// Delay is the delivery delay of a message, as the publisher specified it. At most one field is set, and neither is negative. The
// zero value is no delay.
//
// An absolute time (Until) is stored as is, and not converted to Millis. A conversion would use the leader's clock, whereas
// Millis counts from the command's timestamp, which is taken slightly later. That difference varies, so messages with equal
// absolute times would become due out of order.
type Delay struct {
	Millis int64 // milliseconds after the message is stored
	Until  int64 // Unix milliseconds
}

// Due returns the elapsed time from which a message may be delivered, or 0 if the message has no delay. stored is the elapsed
// time at which the message was stored. The result is valid until the timeline changes.
//
// Messages with the same Until are due together, except just after the wall clock has jumped. Until the timeline puts the jump
// into effect, a message stored before the jump is timed by the old clock, and a message stored after the jump by the new clock.
// Each message thus follows the clock that its publisher saw.
func (d Delay) Due(stored int64, timeline *clustertime.Timeline) int64 {
	switch {
	case d.Until != 0:
		return timeline.Deadline(stored, d.Until-timeline.Wall(stored))
	case d.Millis != 0:
		// stored is rounded down, so add a millisecond to ensure that the full delay has passed.
		return timeline.Deadline(stored, d.Millis+1)
	}
	return 0
}
