package rpc

// Stall is a reason why nothing flows to a subscriber, or from its publishers.
type Stall struct {
	Reason StallReason `json:"reason"`
	Seq    uint64      `json:"seq,omitempty"`   // the message that it is about
	Since  int64       `json:"since,omitempty"` // Unix milliseconds
	Until  int64       `json:"until,omitempty"` // likewise, or UntilResumed
	Count  uint64      `json:"count,omitempty"` // of messages, or of failed deliveries
	Limit  uint64      `json:"limit,omitempty"` // that Count has come to
	Size   uint64      `json:"size,omitempty"`  // of the message Seq, in bytes
	Detail string      `json:"detail,omitempty"`
}

// StallReason is one of a few names, which are those of the API and of metrics.
type StallReason string

const (
	StallPaused         StallReason = "paused"       // by an operator, until Until
	StallSuspended      StallReason = "suspended"    // by its limit: Count messages were not held since
	StallPoison         StallReason = "poison"       // Seq has failed Count times
	StallEmpty          StallReason = "empty"        // there is nothing to deliver
	StallNoMatch        StallReason = "no-match"     // nothing that it selects has ever come; of late its selector has not selected Count messages to its address
	StallNoLink         StallReason = "no-link"      // nobody is attached
	StallNoCredit       StallReason = "no-credit"    // the client gives none; it has Count unconfirmed, the oldest is Seq
	StallUnacked        StallReason = "unconfirmed"  // all Count that there are, or that it may have (Limit), are delivered; the oldest is Seq
	StallOutOfOrder     StallReason = "out-of-order" // Seq is unconfirmed, and too much behind it is settled
	StallParked         StallReason = "parked"       // Count messages are undeliverable to this link
	StallTooLarge       StallReason = "too-large"    // Count messages exceed a max-message-size: the oldest, Seq, has Size > Limit
	StallAwaitingRouter StallReason = "router-away"  // a router has not said yet, to a new leader, what it holds of them
	StallSlowReader     StallReason = "slow-reader"  // the client's node has as much for its clients as it takes
	StallRefusing       StallReason = "refuses"      // at its limit, and publishers are refused for it
	StallDeadLetters    StallReason = "dead-letters" // Count messages wait since Since to be with the dead letters, which take none: Detail says why
	StallNoQuorum       StallReason = "no-majority"  // its shard, or meta, has no leader
	StallNotQueue       StallReason = "not-kept"     // the policy no longer keeps its address, as meta knows
)

// StallReasons are those that a shard's leader gives.
var StallReasons = []StallReason{StallPaused, StallSuspended, StallPoison, StallEmpty, StallNoMatch, StallNoLink, StallNoCredit, StallUnacked, StallOutOfOrder, StallParked,
	StallTooLarge, StallAwaitingRouter, StallSlowReader, StallRefusing, StallDeadLetters}
