package model

import "strconv"

// Cause is the reason why a subscription dropped a message.
type Cause uint8

// The values are part of the storage and wire formats, so add new causes at the end. Zero is not a cause, and marks acknowledged
// messages.
const (
	CauseMaxMessages Cause = iota + 1
	CauseMaxBytes
	CauseMaxAge
	CauseInFlight    // A limit dropped a message that was in flight, so a consumer may have processed the message.
	CauseRejected    // the subscriber rejected the message
	CauseExpired     // the message's time to live ended
	CausePartitioned // published at a partitioned router that did not know the subscription
	CauseMaxDeliveries
	CauseSuspended // published while OverflowSuspend had suspended the subscription
	CauseOperator  // an operator discarded the message
	CauseRequeued  // a dead letter was sent back to its original address
	// CauseElsewhere marks a message that was meant only for other subscriptions of the same feed (the stored messages that
	// subscriptions with one address and selector share). No statistic counts this cause.
	CauseElsewhere
	CauseSeek // a seek moved the subscription past the message
	// CauseRecovered means that the cluster was recovered from one node, which may have lacked an unknown number of messages.
	CauseRecovered
	CauseRestored // CauseRestored means that the cluster was restored from a backup, which may lack an unknown number of later messages.
	CauseDisk     // disk space was low, and the backlog was among the largest
	// CauseUpstream is a drop at a cluster that forwards to this cluster. CauseFarUpstream is a drop one hop further upstream.
	// Both counts are upper bounds, and appear only in gaps.
	CauseUpstream
	CauseFarUpstream
	CauseSuperseded // last-value replaced the message with a newer message; statistics count this separately from drops
	// CauseReplaced means that the subscriber replaced the subscription before receiving the message. This cause appears only in
	// gaps.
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

// Reported reports whether messages dropped for this cause are part of the subscription's Gap. Rejected messages are not, because
// the subscriber already knows about its own rejections.
func (c Cause) Reported() bool { return c != CauseRejected && c.IsLoss() }

// IsLoss reports whether the drop log and the alarms cover this cause. CauseElsewhere is not a loss, because the message was
// never meant for this subscription. CauseSuperseded is not a loss, because a newer message replaces the dropped message.
func (c Cause) IsLoss() bool { return c != CauseElsewhere && c != CauseSuperseded }

// IsOrdered reports whether an operator's command has dropped the message.
func (c Cause) IsOrdered() bool { return c == CauseOperator || c == CauseRequeued || c == CauseSeek }

// IsLimit reports whether the cause is a limit on the backlog.
func (c Cause) IsLimit() bool {
	switch c {
	case CauseMaxMessages, CauseMaxBytes, CauseMaxAge, CauseInFlight, CauseSuspended, CauseDisk:
		return true
	}
	return false
}

// IsRecoverable reports whether messages dropped for this cause are kept for redelivery (G17). Messages that have expired or
// exceeded max-age are not kept, because they must not be read again. Messages dropped for CauseDisk are not kept, because the
// drop would then free no space.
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
		// These causes can drop a message in flight. The message counts as dropped even if the consumer goes on to accept it.
		return true
	case CausePartitioned, CauseUpstream, CauseFarUpstream:
		// Another node counted the messages, without knowing whether this subscription would have selected them.
		return true
	case CauseReplaced:
		// The count is what the old subscription left behind. Some of these messages may still reach the subscriber, because both
		// subscriptions store new messages for a moment, and a link of the old subscription may still be acknowledging messages.
		return true
	}
	return false
}

// MaxGapRanges is the maximum length of Gap.Ranges. Neighboring ranges are merged to stay within this length.
const MaxGapRanges = 16

// Gap summarizes dropped messages. A delivery carries a Gap to report drops to the subscriber, and acknowledging the delivery
// acknowledges the report too. A Gap can also hold all drops whose reports are not yet acknowledged.
//
// Gap.Ranges locates the dropped messages, but ranges can be merged, so a range cannot identify what was reported. Instead, a
// subscription numbers its drops 1, 2, 3 and so on. These numbers are called versions, and a span of versions says exactly which
// drops were reported or acknowledged. For example, a Gap with After 10 and Version 13 covers the drops 11, 12 and 13. Versions
// never decrease, and a recovery skips some versions.
type Gap struct {
	// The gap covers the versions in (After, Version]. Both fields are 0 if there is no gap.
	After, Version uint64
	// Total counts all drops of the subscription up to and including Version, whether acknowledged or not.
	Total    uint64
	Messages uint64
	Bytes    uint64            // an upper bound
	Causes   [NumCauses]uint64 // messages by Cause
	Ranges   []GapRange        // oldest first
	// UnknownCause, if not zero, is why an unknown number of further messages may be missing.
	UnknownCause Cause
	// UnknownVersion is the version of the latest loss of unknown size. Such a loss takes one version, like a single drop.
	UnknownVersion uint64
}

// Keep returns the part of the gap that the callback selects. Given the versions in (after, through], the callback returns how
// many of them to keep.
//
// The result's Messages is exact. Causes is an estimate if only part of a range with several causes is kept.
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

// SubtractCauses subtracts n messages from the counts in causes. It subtracts as many as possible from causes[likely], and the
// rest from the other counts.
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
	Version       uint64 // the version of the range's last drop
	Feed          uint64 // the shard's ID for the feed that held the messages
	From, Through uint64 // positions in the shard, inclusive
	Messages      uint64
	Bytes         uint64
	Cause         Cause // the most frequent cause in the range
}
