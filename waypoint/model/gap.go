package model

import "strconv"

// Cause is the reason why a subscription dropped a message.
type Cause uint8

// The values are part of the storage and wire formats. Zero is not a cause: it marks acknowledged messages.
const (
	CauseMaxMessages   Cause = 1
	CauseMaxBytes      Cause = 2
	CauseMaxAge        Cause = 3
	CauseInFlight      Cause = 4 // a limit dropped it while it was in flight, so it may have been processed
	CauseRejected      Cause = 5 // the subscriber rejected it
	CauseExpired       Cause = 6 // its time to live ended
	CausePartitioned   Cause = 7 // a partitioned router published it without knowing the subscription
	CauseLost          Cause = 8 // storage no longer has it
	CauseMaxDeliveries Cause = 9
	CauseSuspended     Cause = 10 // it was published while OverflowSuspend had suspended the subscription
	CauseBudget        Cause = 11 // one shard's share of a limit that spans shards
	CauseOperator      Cause = 12 // an operator discarded it
	CauseRequeued      Cause = 13 // it was a dead letter and went back to its original address
	CauseElsewhere     Cause = 14 // it was requeued for another subscription only

	// NumCauses is the length of an array indexed by Cause.
	NumCauses = 15
)

var causeNames = [NumCauses]string{
	"acknowledged", "max-messages", "max-bytes", "max-age", "limit-in-flight", "rejected", "expired", "partitioned", "lost",
	"max-deliveries", "suspended", "budget", "operator", "requeued", "requeued-for-other",
}

// String returns the name used in gap annotations, metrics, logs and the admin API.
func (c Cause) String() string {
	if c < NumCauses {
		return causeNames[c]
	}
	return "cause-" + strconv.Itoa(int(c))
}

// Reported reports whether messages dropped for this cause are part of the subscription's Gap. The subscriber already
// knows what it rejected, and a message requeued for another subscription was never meant for it.
func (c Cause) Reported() bool { return c != CauseRejected && c != CauseElsewhere }

// IsLimit reports whether the cause is a limit on the backlog.
func (c Cause) IsLimit() bool {
	switch c {
	case CauseMaxMessages, CauseMaxBytes, CauseMaxAge, CauseInFlight, CauseSuspended, CauseBudget:
		return true
	}
	return false
}

// MaxGapRanges bounds Gap.Ranges. Beyond it, neighbouring ranges are merged.
const MaxGapRanges = 16

// Gap summarizes the messages that a subscription has dropped since its subscriber last acknowledged a gap. It travels
// with the next delivery, and acknowledging that delivery acknowledges the gap.
type Gap struct {
	Version  uint64 // index of the log entry that last extended the gap; 0 if there is no gap
	Messages uint64
	Bytes    uint64
	Causes   [NumCauses]uint64 // messages by Cause
	Ranges   []GapRange        // oldest first
}

// GapRange is one part of a Gap. A merged range may hold fewer messages than lie between From and Through.
type GapRange struct {
	Version       uint64
	Topic         uint64 // the shard's ID for the address
	From, Through uint64 // positions in the shard, inclusive
	Messages      uint64
	Bytes         uint64
	Cause         Cause // the most frequent cause in the range
}
