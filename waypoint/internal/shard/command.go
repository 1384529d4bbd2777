package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Command is a batch of operations that the leader proposes as one Raft entry. Every replica applies them in the order
// of the fields, and skips the same stale or invalid ones.
//
// A command carries everything that Apply would otherwise have to read from disk or decide: the totals of ranges,
// whether a publish is stored, and which messages a limit drops.
type Command struct {
	Fork               []*Fork // first, so that it finds the state from which it was read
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
	Seek               []Seek // before Trim, which then spares the new backlog
	Trim               []Trim
	AbortUpload        []UploadID
	DeleteDedupPage    []uint64 // page numbers
	Publish            []StreamPublish
	EndTransaction     []*EndTransaction
	DeleteSource       []uint64 // IDs in the SourceTable; one that this command has used stays
	Redeliver          []Redeliver
	SuspendCursor      []SuspendCursor
	Evict              []Drop      // messages that this command's publishes push over a limit
	EditDrops          []EditDrops // after all drops, so that it can apply to them
	Part               []Part      // after Publish, because a first part takes a seq that the leader does not project
	SetStatus          []SetStatus
	Rename             []*Rename
	Rebind             []*Rebind
	Recover            *Recover // only while the node is offline
	MetaRequest        uint64   // the number of meta's request that this command carries out, or 0
}

// These infrequent operations are protobuf messages. They are documented in shard.proto.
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

// CreateCursor creates a subscription's cursor at the head of its topic, and the topic if necessary. It is ignored if
// the cursor exists.
type CreateCursor struct {
	Sub      uint64 // subscription ID, never reused
	Address  string // or a pattern
	Limits   model.Limits
	Owner    string
	Name     string
	Selector string // empty to receive every message of the address
	// Definition is stored for meta, which rebuilds a lost subscription from it after a recovery.
	Definition string
}

// NewCursor returns the operation that meta requests with s. A shared cursor also needs Command.Share.
func NewCursor(s *pb.StartCursor) CreateCursor {
	limits, _ := model.DecodeLimits(s.Limits) // package rpc has validated them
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

// SuspendCursor stops a subscription from receiving messages after At until it is resumed. Those messages count as
// dropped for Cause. At must not precede any settled message. It is ignored if the cursor is already suspended.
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

// EditDrops changes a subscription's drop log; see drops.go. It first records what a suspended cursor has missed.
type EditDrops struct {
	Sub    uint64
	Ranges []Range // the dropped messages among these are no longer kept
	Moved  bool    // they are in another backlog now, instead of being erased
	Shrink uint64  // the number of runs to merge or fold
}

// Redeliver appends a copy of a kept message to the topic of Copy.Sub, and marks the original as redelivered. The command
// must also drop the copy from the topic's other cursors. The remaining fields are as in StreamPublish.
// A copy has no ValueKey: it is older than its position suggests, so it must not supersede anything.
type Redeliver struct {
	Original Range
	Copy     Copy

	Address       string // empty unless the topic has a pattern
	Expiry        Expiry
	Delay         Delay
	Group         uint64
	Priority      Priority
	Payload       []byte
	PayloadOffset int
}

// Copy marks a message as the redelivered copy of a dropped one. For the copy of a copy, Seq and Age refer to the message
// that was published.
type Copy struct {
	Sub uint64 // the only subscription that gets it; never 0
	Seq uint64 // of the original
	Age uint64 // of the original when it was copied, in milliseconds
}

// IsForOther reports whether the message is a copy for another subscription than sub. c may be nil.
func (c *Copy) IsForOther(sub uint64) bool { return c != nil && c.Sub != sub }

// FailDelivery sets the two counts and the retry time of an unacknowledged message. Neither count ever decreases, and
// the latest retry time replaces the earlier one.
type FailDelivery struct {
	Sub      uint64
	Seq      uint64
	Count    uint32 // unsuccessful deliveries, for the header's delivery-count
	Failures uint32 // those that count toward max-deliveries, plus FlagRejected or FlagExhausted
	RetryAt  int64  // when its back-off ends, in elapsed milliseconds; 0 for none
}

// Trim deletes the messages in a range that no cursor needs. Messages that a cursor still needs remain.
type Trim struct {
	Feed  uint64 // topic ID
	Range Range
}

// Decision is the leader's admission decision for a publish.
type Decision uint8

// The values are part of the command format.
const (
	// DecisionStore stores the message in the address's unfiltered topic and in FilteredFeeds, if they still exist.
	DecisionStore Decision = 0
	// DecisionNoSubscribers consumes the publish number and stores nothing.
	DecisionNoSubscribers Decision = 1
	// DecisionRefuse records Publish.Refusal.
	DecisionRefuse Decision = 2
	// DecisionVoid records a refusal with model.ReasonCanceled, for a publish that its router abandoned.
	DecisionVoid Decision = 3
	// DecisionDuplicate accepts the publish without storing it. It acts as DecisionVoid if Apply does not find the key.
	DecisionDuplicate Decision = 4
	// DecisionStoreSelected stores the message in FilteredFeeds only.
	DecisionStoreSelected Decision = 5
	// DecisionTransaction applies StreamPublish.Transaction; see transactions.go.
	DecisionTransaction Decision = 6
	// DecisionNotice records StreamPublish.Origin, which has no message; see upstream.go.
	DecisionNotice Decision = 7
)

// StreamPublish is the next numbered message of a publish stream.
type StreamPublish struct {
	Stream   uint64
	Number   uint64
	Decision Decision
	Address  string
	Refusal  *pb.Refusal // for DecisionRefuse
	Expiry   Expiry
	Delay    Delay
	Group    uint64 // a hash of the message's group-id; 0 if it has none
	Priority Priority
	ValueKey model.Digest // a hash of the message's address and last-value key; zero if it has no key

	// Payload is the message, or the start of a large one. It is not encoded for DecisionRefuse.
	Payload []byte
	// PayloadOffset is the offset of Payload in the encoded command. Decode sets it and Encode ignores it.
	PayloadOffset int

	// Upload is the upload that holds the TailSize bytes after Payload. Both are zero if Payload is the whole message.
	// The publish ends the upload whatever the decision, and is void unless the upload has exactly that size.
	Upload, TailSize uint64

	// Transaction is set with DecisionTransaction. Payload is then that of a prepared part.
	Transaction *Transaction

	// Key identifies the message for deduplication, or is nil.
	Key *DedupKey
	// Origin is set for a message that another cluster forwards.
	Origin *Origin

	// FilteredFeeds lists the other topics that store the message, in order of ID. See Machine.FilteredFeeds.
	FilteredFeeds []FilteredFeed
}

// Size returns what the message adds to the totals of a topic that stores it, apart from Totals.WithAddress.
func (p *StreamPublish) Size() Totals { return Size(len(p.Payload) + int(p.TailSize)) }

// refusal returns p.Refusal, or an empty refusal if that is nil.
func (p *StreamPublish) refusal() *pb.Refusal { return cmp.Or(p.Refusal, &pb.Refusal{}) }

// FilteredFeed names a topic whose selector or pattern matches a publish.
type FilteredFeed struct {
	Feed uint64
	Page DedupWindow // like DedupKey.Page, for this topic
}

// DedupKey identifies a message among those of its producer.
type DedupKey struct {
	Producer model.Digest // scoped to one user and address
	ID       model.Digest
	User     string // is charged for the pages that the key starts
	// Page, if nonzero, starts a new dedup page with this window. Otherwise the ID goes into the producer's last page.
	Page DedupWindow
}

// Part appends bytes to an upload, ahead of the publish that names the upload. It is ignored unless Offset equals the
// upload's current size.
type Part struct {
	Stream  uint64
	Upload  uint64 // numbered from 1 within the stream
	Offset  uint64
	Payload []byte
	// PayloadOffset is the offset of Payload in the encoded command. Decode sets it and Encode ignores it.
	PayloadOffset int
}

// UploadID identifies an upload. In Command.AbortUpload it deletes the upload and its parts.
type UploadID struct {
	Stream uint64
	Upload uint64
}

// Expiry is the lifetime that a publisher gave a message. The zero value never expires.
type Expiry struct {
	TTL   uint32 // milliseconds after the message is stored; 0 for none
	Until int64  // absolute expiry time in Unix milliseconds; 0 for none
}

// Deadline returns the elapsed time at which a message that was stored at the given elapsed time expires, or 0 if it
// never does. The result is valid until the timeline changes.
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

// Delay is the delivery delay of a message, as its publisher gave it. At most one field is set, and neither is
// negative. The zero value is no delay.
//
// An absolute time is not converted to a delay when it is stored. The leader would read its clock a moment before the
// command gets its time, and that moment varies, so messages with equal times would become due out of order.
type Delay struct {
	Millis int64 // milliseconds after the message is stored
	Until  int64 // Unix milliseconds
}

// Due returns the elapsed time from which a message that was stored at the given elapsed time may be delivered, or 0 if
// it has no delay. The result is valid until the timeline changes.
//
// Messages with equal absolute times are due together, unless a clock jump between them is still pending. A pending
// jump counts only for those that were stored after it, because their publishers saw the new clock.
func (d Delay) Due(stored int64, timeline *clustertime.Timeline) int64 {
	switch {
	case d.Until != 0:
		return timeline.Deadline(stored, d.Until-timeline.Wall(stored))
	case d.Millis != 0:
		// The time of storing is rounded down, so the full delay has passed only a millisecond later.
		return timeline.Deadline(stored, d.Millis+1)
	}
	return 0
}
