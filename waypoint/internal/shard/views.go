package shard

import (
	"cmp"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// View is the set of messages that a subscription receives: the messages of an address or a pattern that match a selector. The
// shard keeps a feed for each view: an ordered log of only these messages, with running totals of their count and bytes. The size
// of a backlog is then the difference between two totals. Subscriptions with equal views share a feed.
//
// For example, three messages of 36 bytes are published, each of which counts 36 + Overhead = 100 bytes. Seq (sequence number) 1
// goes to orders.eu with amount 50, seq 2 to orders.us with amount 500, and seq 3 to orders.eu with amount 200. The feeds of
// three views then hold:
//
//	Address    Selector      seqs     totals at the newest message
//	orders.eu  (none)        1, 3     2 messages, 200 bytes
//	orders.eu  amount > 100  3        1 message,  100 bytes
//	orders.*   (none)        1, 2, 3  3 messages, 300 bytes
//
// The shard stores six records, but only three payloads. If a subscription to orders.* has acknowledged only seq 1, its backlog
// is 300 - 100 = 200 bytes.
type View struct {
	Address  string // an address, a pattern, or a list of these; see model.Subscribes
	Selector string // empty to match every message

	// The remaining fields are set only after a rebind, which is a change of an existing subscription's addresses or selector.
	// The feed then also holds messages that were stored for the earlier views; see rebind.go.
	Sub uint64 // the only subscription that may use the feed
	// FirstAddress is the feed's address before the first rebind, or empty if that was a pattern. The message records from that
	// time omit their address, because the view implied it (see Recorded), so AddressOf returns FirstAddress for them.
	FirstAddress string
	// AllAddresses lists Address, and the earlier addresses from which the cursor still had messages at the last Rebind.
	AllAddresses string
	Since        uint64 // the messages up to this seq were stored for earlier views
}

// CoveredAddresses returns an address, pattern or list that covers every message that a cursor of the view can read.
func (v *View) CoveredAddresses() string { return cmp.Or(v.AllAddresses, v.Address) }

// Recorded returns the address to store in a message record of the view's feed: address itself, or "" if the view implies the
// address.
func (v *View) Recorded(address string) string {
	if v.Sub == 0 && v.Address == address {
		return ""
	}
	return address
}

// AddressOf is the inverse of Recorded. Given Message.Address, it returns the address of a message in the view's feed.
func (v *View) AddressOf(recorded string) string { return cmp.Or(recorded, v.FirstAddress, v.Address) }

// Unfiltered returns the view of all messages of an address.
func Unfiltered(address string) View { return View{Address: address} }

// Feed is a snapshot of the state of a feed, which holds the stored messages of one View.
type Feed struct {
	ID uint64
	View
	Head    Position // the last message
	Trimmed Position // all messages up to this position are deleted
	Floor   Position // no cursor needs a message up to this position
	Stored  Totals   // the messages on disk
	Cursors int
	Holes   int

	Contiguous uint64 // every message after this seq is still stored, except perhaps copies from Redeliver
	LastHole   uint64 // the seq at which the last hole (deleted range) ends, or else Trimmed.Seq

	// LargestMessage is the size in bytes above which at least one of the feed's subscriptions drops a new message on arrival,
	// because the message alone exceeds that subscription's max-bytes or disk limit. It is 0 if there is no such size.
	// Machine.TooSmallFor lists those subscriptions.
	LargestMessage uint64
}

// Cursor is a snapshot of a subscription's state. Times are elapsed milliseconds, on the Raft group's monotonic clock. A message
// is settled once the subscription has acknowledged or dropped it. doc.go defines the other terms.
type Cursor struct {
	Sub  uint64
	Feed uint64
	View
	Owner      string
	Payer      string // the user who is charged for the subscription
	Name       string
	BoundQueue string // the queue's own address, if this is a queue that is bound to an exchange; otherwise empty
	Definition string // stored for meta, to rebuild a lost subscription after a recovery
	Limits     model.Limits
	Gen        uint64
	Shared     bool // several links compete for the messages
	Holders    []Holder
	// No message after HighWaterMark has been delivered, except that each priority may have a higher mark in PriorityMarks.
	HighWaterMark uint64
	PriorityMarks PriorityMarks

	BindingVersion uint64 // Rebind.Version of the last Rebind, or 0
	// StoredAddresses is View.AllAddresses while messages from before the last Rebind are in the backlog or recoverable, and is
	// empty otherwise. A link needs permission for these addresses too, because it may still get those messages.
	StoredAddresses string

	Start        Position
	Floor        Position // every message up to here is settled
	Ranges       int      // number of settled ranges above the floor
	Backlog      Totals
	Acknowledged Totals
	Dropped      Totals                  // sum of Causes
	Recoverable  Totals                  // the dropped messages that can be redelivered; a seek does not reset this
	Causes       [model.NumCauses]Totals // dropped messages by cause, for the causes that count as a loss (Cause.IsLoss)
	Gap          model.Gap
	// GapTotalByCause is Gap.Total by cause.
	GapTotalByCause [model.NumCauses]uint64
	Status          SubscriptionStatus

	Superseded uint64 // messages that last-value has replaced
	Throughput Throughput
	DiskBytes  uint64 // Backlog.Bytes plus the annotations that the subscriber has added to the backlog's messages

	// Seeks is the number of seeks so far, also called the cursor's generation. Each seek moves Start, and resets Acknowledged,
	// Superseded and Throughput. LastSeekID is the ID of the latest seek's request.
	Seeks, LastSeekID uint64
	StartAdjusted     bool   // the latest seek could not go back as far as requested (Seek.Adjusted)
	ReplayEnd         uint64 // the last seq that was stored before the latest seek

	AckedAt         int64 // time of the last acknowledgement; 0 if none
	LimitDropsSince int64 // time at which a limit first dropped a message; 0 if never
	// End is the last position that the cursor has received. That is the feed's head, unless the cursor is suspended (drops all
	// new messages), which a nonzero SuspendCause indicates. DroppedWhileSuspended counts the messages after End, which are
	// included in Dropped, but not yet in Gap.
	End                   Position
	SuspendCause          model.Cause
	SuspendedAt           int64
	DroppedWhileSuspended Totals

	Forwarded bool // a forwarding rule has attached to the subscription
	Absent    bool // Backlog may include pending drops; see postpone.go

	earlierLosses []Totals // see LossesSinceSeek
}

// RuleKey returns the owner and the address to look up in the policy, in order to find the dead-letter queue for a message.
// address is where the message was published. For a queue that is bound to an exchange, RuleKey ignores address, and returns the
// key that an ordinary queue of the same name would have.
func (c *Cursor) RuleKey(address string) (string, string) {
	if c.BoundQueue != "" {
		return model.QueueOwner, c.BoundQueue
	}
	return c.Owner, address
}

// RenameFor returns the operation that gives the cursor the name and the owner in update, or nil if the cursor has both.
func (c *Cursor) RenameFor(update *pb.CursorLimits) *Rename {
	name := cmp.Or(update.Name, c.Name)
	if name == c.Name && cmp.Or(update.Owner, c.Owner) == c.Owner {
		return nil
	}
	return &Rename{Sub: c.Sub, Name: []byte(name), Owner: []byte(update.Owner)}
}

// IsQueue reports whether the cursor belongs to a queue.
func (c *Cursor) IsQueue() bool { return c.Shared && c.Owner == model.QueueOwner }

// SubscriptionStatus holds a subscription's flags. The zero value is the normal state, and is not stored.
type SubscriptionStatus struct {
	// Paused is the length of a pause in milliseconds: 0 if not paused, or math.MaxInt64 if paused until resumed. PausedAt is the
	// start of the pause, in elapsed milliseconds.
	Paused, PausedAt int64
	// Removed is set while the subscription is deleted but can still be restored. A removed subscription gets no deliveries.
	Removed bool
	// Version is the version of the request (pb.CursorLimits) that last set or cleared Removed. The leader ignores a request with
	// a lower, nonzero version as stale.
	Version uint64
	// AtLimit means that an event (rpc.Event) has told operators that the backlog is at a limit, and no event has reported the
	// backlog below the limit yet.
	AtLimit bool
	// AtMaxAge means that an event has reported drops by max-age, and no event has reported their end yet.
	AtMaxAge bool
	// Fence is set when the subscription is about to be removed as unused. The leader refuses links whose generation (the number
	// of their attach) is at most Fence.
	Fence uint64
	// DiskLimit is the size in bytes to which the backlog is limited because of low disk space, or 0; see Cursor.SizeLimits.
	DiskLimit uint64
}

// Holder is a link that may have deliveries in flight. For a shared subscription, a Holder stands for all links of a router, and
// Gen is zero.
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
	Time     int64 // when the message was stored, in elapsed milliseconds
	Expiry   Expiry
	Delay    Delay
	Group    uint64       // a hash of the message's group-id; 0 for none
	ValueKey model.Digest // a hash of the address and the last-value key; zero without a key
	Before   Totals       // the feed's totals excluding this message
	After    Totals       // the feed's totals including this message
	Payload  []byte       // nil until Machine.ReadPayloads
	TailSize uint64       // bytes of a large message that follow Payload; see Machine.ReadTail
	Priority Priority
	Shared   bool   // other feeds also stored the message, under the same Seq
	Address  string // the publish address, or empty if the view implies it; see View.AddressOf
	Copy     *Copy  // nil unless the message is a redelivered copy

	pointer storage.Pointer
}

// PayloadLen returns the length of Payload in bytes, even before the payload has been read.
func (m Message) PayloadLen() int { return int(m.pointer.Length) }

// Range returns the range that contains only this message.
func (m Message) Range() Range {
	return Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}
