package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// View is the set of messages that a subscription receives: those of an address or a pattern that match a
// selector. Each view has its own topic.
type View struct {
	Address  string // or a pattern; see model.Subscribes
	Selector string // empty to match every message

	// These are set once a subscription has been rebound; see rebind.go.
	Sub          uint64 // the only subscription that may use the topic
	FirstAddress string // its first address, unless that was a pattern; the records from that time omit it
	AllAddresses string // Address, and the earlier addresses of which it still had messages at the last Rebind
	Since        uint64 // the messages up to this seq were stored for earlier views
}

// CoveredAddresses returns an address, pattern or list that covers every message that a cursor of the view can read.
func (v *View) CoveredAddresses() string { return cmp.Or(v.AllAddresses, v.Address) }

// Recorded returns what a record in the view's topic holds of its message's address: all of it, or "" if the view implies it.
func (v *View) Recorded(address string) string {
	if v.Sub == 0 && v.Address == address {
		return ""
	}
	return address
}

// AddressOf returns the address of a message in the view's topic, given its Message.Address.
func (v *View) AddressOf(recorded string) string { return cmp.Or(recorded, v.FirstAddress, v.Address) }

// Unfiltered returns the view of all messages of an address.
func Unfiltered(address string) View { return View{Address: address} }

// Feed is a snapshot of a topic's state.
type Feed struct {
	ID uint64
	View
	Head    Position // the last message
	Trimmed Position // everything up to here is deleted
	Floor   Position // no cursor needs anything up to here
	Stored  Totals   // the messages on disk
	Cursors int
	Holes   int

	Contiguous uint64 // every message after this seq is stored, apart from redelivered copies
	LastHole   uint64 // the seq at which the last hole ends, or the trimmed position

	// LargestMessage is the lowest max-bytes among the subscriptions that drop an oversized message (see
	// Machine.TooSmallFor). A message up to this size fits all of them. It is 0 if the topic has no such subscription.
	LargestMessage uint64
}

// Cursor is a snapshot of a subscription's state. Times are elapsed milliseconds.
type Cursor struct {
	Sub  uint64
	Feed uint64
	View
	Owner         string
	Payer         string // the user that is charged for it
	Name          string
	BoundQueue    string // the address of the queue whose name it has taken over, or empty
	Definition    string // see CreateCursor
	Limits        model.Limits
	Gen           uint64
	Shared        bool // several links compete for its messages
	Holders       []Holder
	HighWaterMark uint64 // no message after this seq has been delivered, except under PriorityMarks
	PriorityMarks PriorityMarks

	BindingVersion uint64 // of the last Rebind, or 0
	// StoredAddresses is AllAddresses while messages from before that Rebind are in the backlog or kept, and otherwise empty.
	StoredAddresses string

	Start        Position
	Floor        Position // every message up to here is settled
	Ranges       int      // number of settled ranges above the floor
	Backlog      Totals
	Acknowledged Totals
	Dropped      Totals                  // sum of Causes
	Recoverable  Totals                  // the dropped messages that can be redelivered, from any generation
	Causes       [model.NumCauses]Totals // dropped messages, for the causes with IsLoss
	Gap          model.Gap
	// GapTotalByCause is Gap.Total by cause.
	GapTotalByCause [model.NumCauses]uint64
	Status          SubscriptionStatus

	Superseded uint64 // messages that last-value has replaced
	Throughput Throughput
	DiskBytes  uint64 // Backlog.Bytes plus the annotations that the subscriber has added to the backlog's messages

	// Seeks is the cursor's generation. Each seek moves Start and resets the counters.
	Seeks, LastSeekID uint64
	StartAdjusted     bool   // Seek.Adjusted of the latest seek
	ReplayEnd         uint64 // the last seq that was stored before the latest seek

	AckedAt         int64 // time of the last acknowledgement; 0 if none
	LimitDropsSince int64 // time of the first loss to a limit; 0 if none
	// End is the last position that the cursor has received: the topic's head, or the point of suspension if
	// SuspendCause is nonzero. Missed counts the messages after End. They are included in Dropped, but not yet in Gap.
	End                   Position
	SuspendCause          model.Cause
	SuspendedAt           int64
	DroppedWhileSuspended Totals

	Forwarded bool // a forwarding rule has attached to it
}

// RuleKey returns the owner and the address by which the policy chooses the dead-letter queue for a message of address.
// A bound queue keeps that of a queue.
func (c *Cursor) RuleKey(address string) (string, string) {
	if c.BoundQueue != "" {
		return model.QueueOwner, c.BoundQueue
	}
	return c.Owner, address
}

// IsQueue reports whether the cursor belongs to a queue.
func (c *Cursor) IsQueue() bool { return c.Shared && c.Owner == model.QueueOwner }

// SubscriptionStatus holds a subscription's flags. The zero value is the normal state, and is not stored.
type SubscriptionStatus struct {
	// Paused is the length of a pause in milliseconds: 0 for none, or math.MaxInt64. PausedAt is the elapsed time at its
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
	// Fence is the highest link generation that is refused because the subscription was about to be removed as unused.
	Fence uint64
	// DiskLimit is the size in bytes at which a shortage of disk space holds the backlog, or 0; see Cursor.SizeLimits.
	DiskLimit uint64
}

// Holder is a link that may hold deliveries. For a shared subscription it stands for all links of a router, and Gen is
// zero.
type Holder struct {
	Router      string
	Incarnation uint64
	Gen         uint64
}

// PublishStream is a snapshot of a router's publish stream.
type PublishStream struct {
	ID          uint64 // never reused
	Router      string
	Incarnation uint64
	Last        uint64 // number of the last applied publish
	LastActive  int64  // elapsed time of the last operation, in milliseconds
	Refused     int    // number of unacknowledged refusals
}

// Refused is a refused publish.
type Refused struct {
	Number  uint64
	Refusal *pb.Refusal
}

// Message is a stored message.
type Message struct {
	Seq      uint64
	Time     int64 // when it was stored, in elapsed milliseconds
	Expiry   Expiry
	Delay    Delay
	Group    uint64       // see StreamPublish.Group
	ValueKey model.Digest // see StreamPublish.ValueKey
	Before   Totals       // the topic's totals excluding this message
	After    Totals       // the topic's totals including this message
	Payload  []byte       // nil until Machine.ReadPayloads
	TailSize uint64       // number of bytes after Payload; see Machine.ReadTail
	Priority Priority
	Shared   bool   // other topics stored it too, under the same Seq
	Address  string // where it was published; empty if the topic implies that; see View.AddressOf
	Copy     *Copy  // nil unless it is a redelivered copy

	pointer storage.Pointer
}

// PayloadLen returns the length of Payload, whether or not it has been read.
func (m Message) PayloadLen() int { return int(m.pointer.Length) }

// Range returns the range that contains only this message.
func (m Message) Range() Range {
	return Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}
