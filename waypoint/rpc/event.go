package rpc

// EventsPrefix begins the addresses that nodes publish events to, and that anybody may subscribe to.
const EventsPrefix = "$events."

// Event is something that has happened to a subscription and that an operator may want to know at once. Leaders tell it once, or twice if they change just
// then; the state, which can be asked for, is what counts.
type Event struct {
	Time    int64 // Unix milliseconds
	Kind    EventKind
	Sub     uint64
	Name    string
	Owner   string
	Address string
	Shard   uint32

	// Of LimitReached and LimitLeft: which limit, what it is (of max-age in seconds), and how much of it is used (of max-age 0).
	Limit     string
	Max, Used uint64
	Overflow  string // of LimitReached: what that means for messages that come; of max-age empty

	// Of GivenUp: since the last such event, by cause, and ever.
	Messages uint64
	Causes   map[string]uint64
	Total    uint64

	By     string // of Created: link, operator, policy
	Reason string // of Removed
	Until  int64  // of Removed: until when it can come back, Unix milliseconds; 0: it can't
}

// EventKind is what has happened. The names are those that operators see.
type EventKind string

const (
	EventLimitReached EventKind = "limit-reached" // the backlog is at max-messages or max-bytes, or loses messages to max-age
	EventLimitLeft    EventKind = "limit-left"    // ... and below 90 % of both again, or has lost none for a while
	EventDropped      EventKind = "given-up"
	EventCreated      EventKind = "created"
	EventRemoved      EventKind = "removed"
	EventRestored     EventKind = "restored" // it was removed, and is back
)
