package shard

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Command is one change of a shard, made by its leader and applied by all replicas. Its parts are applied in the
// order of its fields; a part that does not fit (any more) is left out, on every replica alike, and the Result says so.
//
// Facts that Apply would otherwise have to read from disk, or decide, are in the command: the totals of ranges, whether
// a publish is kept, what a limit gives up.
type Command struct {
	OpenStream         []OpenStream
	DeleteStream       []uint64 // lanes
	CreateCursor       []CreateCursor
	Share              []uint64 // subscriptions: several links may have deliveries from now on
	DeleteCursor       []uint64 // subscriptions
	SetLimits          []SetLimits
	Attach             []Attach
	Detach             []Detach
	JoinShared         []JoinShared
	LeaveShared        []LeaveShared
	AckRefusals        []AckRefusals
	Ack                []Ack
	FailDelivery       []FailDelivery
	Interrupt          []Interrupt
	Annotate           []Annotate
	Rejected           []Ack
	Drop               []Drop
	AckGap             []AckGap
	RaiseHighWaterMark []RaiseHighWaterMark
	Trim               []Trim
	AbortUpload        []AbortUpload
	DeleteDedupPage    []uint64 // pages of producers
	Publish            []Publish
	Evict              []Drop // as GiveUp, after Publish: what these publishes push out
	Part               []Part // after what was foreseen: a first part takes a seq
	SetStatus          []SetStatus
	Rename             []Rename
	ResumeCursor       []uint64        // subscriptions that hold what comes from here on; before Publish
	SuspendCursor      []SuspendCursor // after Evict
}

// OpenStream opens the lane of a router's incarnation, or finds it if there is one.
type OpenStream struct {
	Router      string
	Incarnation uint64
}

// CreateCursor makes a cursor at the end of a topic, and the topic if this is its first. If the subscription has a cursor,
// nothing happens.
type CreateCursor struct {
	Sub      uint64 // the subscription's id, never used twice
	Address  string
	Limits   model.Limits
	Owner    string
	Name     string
	Selector string // "": it has all that comes to the address
}

func (s *CreateCursor) view() View { return View{s.Address, s.Selector} }

// SetLimits replaces the limits of a subscription. What they no longer allow stays until it is given up.
type SetLimits struct {
	Sub    uint64
	Limits model.Limits
}

// Attach makes a router's link the one that gets the subscription's deliveries. Only a higher generation than the
// last one does anything, and none if the subscription is shared. Mark as in Mark.
type Attach struct {
	Sub           uint64
	Gen           uint64
	Router        string
	Incarnation   uint64
	HighWaterMark uint64
}

// Detach says that the holder of that generation holds no deliveries any more. If none is left then, and Mark is not zero,
// the cursor's mark comes down to Mark (not below its floor): no position above it was ever handed out, to this holder or
// one before it. A leader who can't know that (it found a higher mark when it took over) leaves it zero, or gives the mark that
// it found.
type Detach struct {
	Sub           uint64
	Gen           uint64
	HighWaterMark uint64
}

// JoinShared names a router whose links may get deliveries of a shared subscription. Which of them has what only that router knows. Mark as in Mark.
type JoinShared struct {
	Sub           uint64
	Router        string
	Incarnation   uint64
	HighWaterMark uint64
}

// LeaveShared says that no link of a router holds deliveries of a shared subscription any more. Mark as in Leave.
type LeaveShared JoinShared

// AckRefusals forgets the refused numbers of a lane up to and including Through: its router knows them.
type AckRefusals struct {
	Stream  uint64
	Through uint64
}

// Ack takes ranges as confirmed (or, as Command.Rejected, as given up with CauseRejected). What is confirmed or
// given up already stays what it is.
type Ack struct {
	Sub    uint64
	Ranges []Range
}

// Drop gives ranges up for a cause. What is confirmed or given up already stays what it is.
type Drop struct {
	Sub    uint64
	Cause  model.Cause
	Ranges []Range
}

// SuspendCursor has a subscription hold nothing of its topic behind a place, until it is resumed: what comes there counts as given up for the cause. All that it has
// settled must lie before. One that is cut off already stays as it is.
type SuspendCursor struct {
	Sub   uint64
	Cause model.Cause
	At    Position
}

// Totals is what the ranges hold.
func (g *Drop) Totals() (t Totals) {
	for _, x := range g.Ranges {
		t = t.Add(x.Totals())
	}
	return t
}

// FailDelivery sets the two counts of an unacknowledged message. Neither count ever decreases.
type FailDelivery struct {
	Sub      uint64
	Seq      uint64
	Count    uint32 // unsuccessful deliveries, for the header's delivery-count
	Failures uint32 // those that count toward max-deliveries, plus Rejected or Exhausted
}

// Interrupt records that a router was lost while it may have held messages at or below Through. It raises their
// delivery-count by one, and counts no failure.
type Interrupt struct {
	Sub     uint64
	Through uint64
}

// Annotate sets what a subscriber has put into the annotations of an unconfirmed message, all in all: who proposes it has merged them with what
// was there, since Apply reads no records.
type Annotate struct {
	Sub         uint64
	Seq         uint64
	Annotations []byte
}

// AckGap says that the subscriber knows its gap as it was in that version. What was added later stays.
type AckGap struct {
	Sub     uint64
	Version uint64
}

// RaiseHighWaterMark says that positions up to and including Mark may be handed out from now on. A lower one than before does nothing.
type RaiseHighWaterMark struct {
	Sub           uint64
	HighWaterMark uint64
}

// Trim deletes messages that no cursor needs. What one still needs stays, whatever the range says.
type Trim struct {
	Topic uint64 // the topic's id
	Range Range
}

// Decision says what the leader decided on a publish.
type Decision uint8

// Verdicts. Numbers are part of the format.
const (
	DecisionStore         Decision = 0 // keep it, if its address still has a topic, and in those of Also
	DecisionNoSubscribers Decision = 1 // no subscription wants it
	DecisionRefuse        Decision = 2 // Refusal says why
	DecisionVoid          Decision = 3 // its router gave it up: a refusal with ReasonVoid
	DecisionDuplicate     Decision = 4 // it was kept before, by its Key; if that is not so after all it is void

	DecisionStoreSelected Decision = 5 // as Keep, but in the topics of Also alone
)

// Publish takes the next number of a lane.
type Publish struct {
	Stream   uint64
	Number   uint64
	Decision Decision
	Address  string
	Payload  []byte
	Refusal  *Refusal // of Refuse
	Expiry   Expiry   // of Keep

	// Upload has the rest of a large message, Rest bytes; Payload is its beginning. Both are 0 if Payload is all. The upload ends with the
	// publish, whatever the verdict; a message whose upload does not have exactly that is void.
	Upload, TailSize uint64

	// Key is what the message is known by: of Keep, if it comes again (nil: it is not to be known), of Known, since it came before.
	Key *DedupKey

	// SelectorTopics are the topics whose selectors select it, of Keep and Selected. If several keep it, the last Apart bytes of Payload lie apart from it, once for all.
	SelectorTopics []SelectorTopic
	SharedTailSize uint64
}

// SelectorTopic is a topic with a selector that keeps a publish. Page as in Key.
type SelectorTopic struct {
	Topic uint64
	Page  DedupWindow
}

// DedupKey is what a producer calls a message.
type DedupKey struct {
	Producer model.Digest // of one user
	ID       model.Digest
	// Page begins another page of what the producer has published to the topic, with this window. The zero Window: the message goes into the last one.
	Page DedupWindow
}

// Size is what the message adds to its topic's totals if it is kept.
func (p *Publish) Size() Totals { return Size(len(p.Payload) + int(p.TailSize)) }

// Part is the next part of what a lane uploads, ahead of the publish that names the upload. One that is not the next does nothing.
type Part struct {
	Stream  uint64
	Upload  uint64 // the lane's number for it, from 1 on
	Offset  uint64
	Payload []byte
}

// AbortUpload deletes what there is of an upload.
type AbortUpload struct {
	Stream uint64
	Upload uint64
}

// Expiry is how long a message is to be delivered, as its publisher has said. The zero Life is for ever.
type Expiry struct {
	TTL   uint32 // milliseconds after the time of the entry that brings it; 0: not limited
	Until int64  // Unix milliseconds; 0: not limited
}

// Deadline returns the elapsed time at which a message that was stored at the given elapsed time expires, or 0 if it
// never does. The result is valid until the timeline changes.
func (l Expiry) Deadline(stored int64, timeline *clustertime.Timeline) (expires int64) {
	if l.Until != 0 {
		expires = timeline.WallDeadline(l.Until)
	}
	if l.TTL > 0 {
		if at := timeline.Deadline(stored, int64(l.TTL)); expires == 0 || at < expires {
			expires = at
		}
	}
	return expires
}

// SetStatus sets how a subscription stands, whole.
type SetStatus struct {
	Sub    uint64
	Status SubscriptionStatus
}

// Rename changes what a subscription is called.
type Rename struct {
	Sub  uint64
	Name string
}
