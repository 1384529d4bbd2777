package shard

import (
	"math"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// View is what a subscription holds of an address: all of it, or the messages that its selector selects (package selector). Each has a topic of its own.
type View struct {
	Address  string
	Selector string // "": all
}

// Unfiltered is the view without a selector.
func Unfiltered(address string) View { return View{Address: address} }

// Topic describes a topic.
type Topic struct {
	ID uint64
	View
	Head    Position // its last message
	Trimmed Position // up to here everything is deleted
	Floor   Position // the lowest floor of its cursors: up to here nobody needs anything
	Stored  Totals   // what is on disk: beyond Tail, less what was deleted inside
	Cursors int
}

// Cursor describes a cursor at an applied index.
type Cursor struct {
	Sub   uint64
	Topic uint64
	View
	Owner         string
	Name          string
	Limits        model.Limits
	Gen           uint64
	Shared        bool     // several links may have deliveries
	Holders       []Holder // who may hold deliveries
	HighWaterMark uint64   // positions up to here may have been handed out

	Start   Position
	Floor   Position // up to here all is confirmed or given up
	Ranges  int      // above the floor
	Backlog Totals
	Acked   Totals
	Dropped Totals                  // sum of ByCause
	ByCause [model.NumCauses]Totals // given up
	Gap     model.Gap
	Status  SubscriptionStatus

	Throughput Throughput

	LostSince int64 // when the first message was lost to a limit, elapsed milliseconds; 0: none was
	// End is up to where the cursor holds what its topic has: its last message, or, with a cause in Cut, where it was cut off. What has come behind that
	// is in GivenUp, and in no gap yet.
	End          Position
	SuspendCause model.Cause
	SuspendedAt  int64
	Missed       Totals
}

// SubscriptionStatus holds a subscription's flags. The zero value is the normal state, and is not stored.
type SubscriptionStatus struct {
	// Paused is the length of a pause in milliseconds: 0 for none, or UntilResumed. PausedAt is the elapsed time at its
	// start.
	Paused, PausedAt int64
	// Removed is set while the subscription is deleted but can still be restored. It gets no deliveries.
	Removed bool
	// Version is the version of the request that last set or cleared Removed.
	Version uint64
	// AtLimit is set between the events that report reaching and leaving a limit.
	AtLimit bool
	// AtMaxAge is set between the events that report the start and end of losses to max-age.
	AtMaxAge bool
}

// UntilResumed is the value of SubscriptionStatus.Paused for a pause without a time limit.
const UntilResumed = math.MaxInt64

// Holder is a link that may hold deliveries; of a shared subscription a router, with all of its links, and no Gen.
type Holder struct {
	Router      string
	Incarnation uint64
	Gen         uint64
}

// Settled is a range of a cursor above its floor: confirmed if Cause is zero, else given up.
type Settled struct {
	Range
	Cause model.Cause
}

// PublishStream describes a router's lane.
type PublishStream struct {
	ID          uint64 // its incarnation
	Router      string
	Incarnation uint64
	Last        uint64 // its last number that is in
	LastActive  int64  // when something of it last came in, elapsed milliseconds
	Refused     int    // refusals not acknowledged
}

// Refused is a refused number of a lane.
type Refused struct {
	Number  uint64
	Refusal *pb.Refusal
}

// Message is a message as it is kept.
type Message struct {
	Seq      uint64
	Time     int64 // the entry's, elapsed milliseconds
	Expiry   Expiry
	Before   Totals // of the topic, up to but not including it
	After    Totals // and including it
	Payload  []byte // valid until the next move of whoever gave it
	TailSize uint64 // how many bytes follow it, which Machine.Rest reads
}

// Range is the range of this message alone.
func (m Message) Range() Range {
	return Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}
