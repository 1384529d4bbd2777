package model

import "strconv"

// Cause is the reason why a subscription dropped a message.
type Cause uint8

// The values are part of the storage and wire formats, so add new ones at the end. Zero is not a cause: it marks acknowledged messages.
const (
	CauseMaxMessages Cause = iota + 1
	CauseMaxBytes
	CauseMaxAge
	CauseInFlight    // a limit dropped it while it was in flight, so it may have been processed
	CauseRejected    // the subscriber rejected it
	CauseExpired     // its time to live ended
	CausePartitioned // a partitioned router published it without knowing the subscription
	CauseMaxDeliveries
	CauseSuspended // it was published while OverflowSuspend had suspended the subscription
	CauseOperator  // an operator discarded it
	CauseRequeued  // it was a dead letter and went back to its original address
	CauseElsewhere // it was requeued for another subscription only; no statistic counts it
	CauseSeek      // a seek moved the subscription past it
	CauseRecovered // the cluster was recovered from one node, which may have lacked it; never counted
	CauseRestored  // the cluster was restored from a backup that may predate it; never counted
	CauseDisk      // the disks were short, and its backlog was among the largest

	// NumCauses is the length of an array indexed by Cause.
	NumCauses = iota + 1
)

var causeNames = [NumCauses]string{
	"acknowledged", "max-messages", "max-bytes", "max-age", "limit-in-flight", "rejected", "expired", "partitioned",
	"max-deliveries", "suspended", "operator", "requeued", "requeued-for-other", "seek", "recovered", "restored", "disk",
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
	case CauseMaxMessages, CauseMaxBytes, CauseMaxAge, CauseInFlight, CauseSuspended, CauseDisk:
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
	// UnknownCause, if not zero, is why an unknown number of further messages may be missing.
	UnknownCause Cause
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
