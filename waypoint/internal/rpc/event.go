package rpc

// EventsPrefix is the prefix of the addresses to which nodes publish events.
const EventsPrefix = "$events."

// Event notifies operators of a change in a subscription. A leader change may repeat an event, so the subscription's
// state is authoritative.
type Event struct {
	Time    int64 // Unix milliseconds
	Kind    EventKind
	Sub     uint64
	Name    string
	Owner   string
	Address string
	Shard   uint32

	// For EventLimitNear, EventLimitReached and EventLimitCleared: the limit's name, its value and the current usage.
	// For max-age, Max is in seconds and Used is 0.
	Limit     string
	Max, Used uint64
	Overflow  string // the overflow mode; empty for EventLimitCleared and for max-age

	// For EventDropped: Messages counts the drops since the previous event, and Causes splits that count by cause. Both omit
	// messages that the consumer rejected. TotalDropped includes rejected messages, and counts from the subscription's creation.
	Messages     uint64
	Causes       map[string]uint64
	TotalDropped uint64

	// For EventHeld: Seq is the sequence number of the failing message, and the field Messages above counts the messages that
	// wait behind it. For EventOutOfMemory, Messages counts the messages that the leader tracks in memory, because they are in
	// flight or could not be delivered yet.
	Seq uint64

	By     string // for EventCreated: "link", "operator" or "policy"
	Reason string // for EventRemoved
	Until  int64  // for EventRemoved: the deadline for undeleting, in Unix milliseconds, or 0
}

// EventKind is the type of an Event. The values are visible to operators.
type EventKind string

const (
	EventLimitNear    EventKind = "limit-near"    // a drop-oldest queue is at 80% of max-messages or max-bytes
	EventLimitReached EventKind = "limit-reached" // the backlog is at max-messages or max-bytes, or loses messages to max-age
	// The backlog is below 90% of both size limits again, or has lost no message to max-age for a while.
	EventLimitCleared EventKind = "limit-cleared"
	EventDropped      EventKind = "dropped"
	EventHeld         EventKind = "held"          // a failing message has blocked later messages for a minute
	EventOutOfMemory  EventKind = "out-of-memory" // the subscription has used up its share of the memory for tracking messages
	EventCreated      EventKind = "created"
	EventRemoved      EventKind = "removed"
	EventRestored     EventKind = "restored" // the subscription was undeleted
)
