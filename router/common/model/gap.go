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
	CauseElsewhere // it was only for other subscriptions of its topic; no statistic counts it
	CauseSeek      // a seek moved the subscription past it
	CauseRecovered // the cluster was recovered from one node, which may have lacked it; never counted
	CauseRestored  // the cluster was restored from a backup that may predate it; never counted
	CauseDisk      // the disks were short, and its backlog was among the largest
	// CauseUpstream is a drop at a cluster that forwards to this one, and CauseFarUpstream at one that forwards to that.
	// Their counts are upper bounds, and appear only in gaps.
	CauseUpstream
	CauseFarUpstream
	CauseSuperseded // last-value replaced it with a newer message; statistics count it apart from the drops
	// CauseReplaced is a message that the subscriber had not got when it replaced its subscription. It appears only in gaps.
	CauseReplaced

	// NumCauses is the length of an array indexed by Cause.
	NumCauses = iota + 1
)

var causeNames = [NumCauses]string{
	"acknowledged", "max-messages", "max-bytes", "max-age", "limit-in-flight", "rejected", "expired", "partitioned",
	"max-deliveries", "suspended", "operator", "requeued", "requeued-for-other", "seek", "recovered", "restored", "disk",
	"upstream", "far-upstream", "superseded", "replaced",
}

// String returns the name used in gap annotations, metrics, logs and the admin API.
func (c Cause) String() string {
	if c < NumCauses {
		return causeNames[c]
	}
	return "cause-" + strconv.Itoa(int(c))
}

// Reported reports whether messages dropped for this cause are part of the subscription's Gap. The subscriber already
// knows what it rejected.
func (c Cause) Reported() bool { return c != CauseRejected && c.IsLoss() }

// IsLoss reports whether the drop log and the alarms cover this cause. A message requeued for another subscription was
// never meant for this one, and a superseded one has a replacement.
func (c Cause) IsLoss() bool { return c != CauseElsewhere && c != CauseSuperseded }

// IsLimit reports whether the cause is a limit on the backlog.
func (c Cause) IsLimit() bool {
	switch c {
	case CauseMaxMessages, CauseMaxBytes, CauseMaxAge, CauseInFlight, CauseSuspended, CauseDisk:
		return true
	}
	return false
}

// IsRecoverable reports whether messages dropped for this cause are kept for redelivery (G17). Those that are too old must
// not be read again, and keeping those that a short disk has dropped would free no space.
func (c Cause) IsRecoverable() bool {
	switch c {
	case CauseMaxMessages, CauseMaxBytes, CauseInFlight, CauseSuspended, CauseRejected, CauseMaxDeliveries, CauseOperator, CauseSeek:
		return true
	}
	return false
}

// IsUpperBound reports whether a count of this cause can include messages that the subscriber has processed.
func (c Cause) IsUpperBound() bool {
	switch c {
	case CauseInFlight, CauseOperator, CauseSeek:
		// These drop messages in flight, whose outcomes are then ignored.
		return true
	case CausePartitioned, CauseUpstream, CauseFarUpstream:
		// The node that counted the messages did not know which subscriptions missed them.
		return true
	case CauseReplaced:
		// Both subscriptions store new messages for a moment, and a link of the old one may still be acknowledging.
		return true
	}
	return false
}

// MaxGapRanges bounds Gap.Ranges. Beyond it, neighboring ranges are merged.
const MaxGapRanges = 16

// Gap summarizes dropped messages: all that a subscriber has not acknowledged, or the part that one delivery reports.
// Acknowledging that delivery acknowledges the report.
//
// A subscription numbers its drops 1, 2, 3 and so on, and calls these numbers versions. So a span of versions says exactly
// which drops were reported or acknowledged, however the ranges have been merged. Versions never go back, and a recovery
// skips some.
type Gap struct {
	// The gap covers the versions above After, through Version. Both are 0 if there is no gap.
	After, Version uint64
	// Total counts all drops of the subscription through Version, including the acknowledged ones.
	Total    uint64
	Messages uint64
	Bytes    uint64            // an upper bound
	Causes   [NumCauses]uint64 // messages by Cause
	Ranges   []GapRange        // oldest first
	// UnknownCause, if not zero, is why an unknown number of further messages may be missing.
	UnknownCause Cause
	// UnknownVersion is the version of the latest such loss, which is numbered like a single drop.
	UnknownVersion uint64
}

// Keep returns a part of the gap. count says how many of the versions above after, through through, belong to it.
//
// The number of messages is exact. If only a part of a range with several causes is kept, the causes are an estimate.
func (g Gap) Keep(count func(after, through uint64) uint64) Gap {
	if g.UnknownCause != 0 && count(g.UnknownVersion-1, g.UnknownVersion) == 0 {
		g.UnknownCause = 0
		g.UnknownVersion = 0
	}
	all := g.Ranges
	g.Ranges = nil
	for _, r := range all {
		removed := r.Messages - count(r.Version-r.Messages, r.Version)
		g.Messages -= removed
		SubtractCauses(&g.Causes, removed, r.Cause)
		r.Messages -= removed
		if r.Messages > 0 {
			g.Ranges = append(g.Ranges, r)
		}
	}
	return g
}

// SubtractCauses takes n messages out of causes, as far as possible from the likely cause.
func SubtractCauses(causes *[NumCauses]uint64, n uint64, likely Cause) {
	for i := 0; i < len(causes) && n > 0; i++ {
		count := &causes[(int(likely)+i)%len(causes)]
		taken := min(*count, n)
		*count -= taken
		n -= taken
	}
}

// GapRange is one part of a Gap. A merged range may hold fewer messages than lie between From and Through.
type GapRange struct {
	Version       uint64 // of its last drop
	Feed          uint64 // the shard's ID for the address
	From, Through uint64 // positions in the shard, inclusive
	Messages      uint64
	Bytes         uint64
	Cause         Cause // the most frequent cause in the range
}
