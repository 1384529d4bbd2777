package client

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	goamqp "github.com/Azure/go-amqp"
)

// Gap reports messages that a subscriber will not receive, most often because they were dropped at a retention limit.
//
// Gaps account for all messages: the number of distinct messages that a consumer receives, plus the sum of Messages over all
// gaps, equals the number of accepted messages. If the delivery that carries a gap is not acknowledged, the gap can be reported
// again to another [Consumer] or, in a queue or shared subscription, to any consumer.
type Gap struct {
	// Messages is the number of lost messages.
	Messages uint64 `json:"messages"`
	// UpperBound means that the true number of lost messages may be lower than Messages. For example, a purge also counts the
	// messages that consumers were processing, and may have finished.
	UpperBound bool `json:"upperBound,omitempty"`
	// Total is the subscription's running total of lost messages, including Messages. Without a durable subscription, Total
	// restarts when the client reconnects.
	Total uint64 `json:"total"`
	// Causes breaks Messages down by cause. Just after a failover, the counts can include messages of an earlier gap.
	Causes map[Cause]uint64 `json:"causes"`
	// Ranges says which messages were lost, in the order in which they were dropped. The ranges do not cover messages that were
	// never stored: direct messages, and messages with CausePartitioned.
	Ranges []GapRange `json:"ranges,omitempty"`

	// PartitionedUnknown is the number of nodes that have yet to report their losses after a network partition. If it is not 0,
	// further messages may be missing: a node that is cut off from the quorum may not know the subscription, so messages
	// published at that node can bypass the subscription.
	PartitionedUnknown uint64 `json:"partitionedUnknown,omitempty"`
	// UnknownCause, if not empty, is why an unknown number of further messages may be missing. Messages can then be 0.
	UnknownCause Cause `json:"unknownCause,omitempty"`
}

// GapRange locates some of the messages of a [Gap]. Not every number in the range belongs to a lost message, because sequence
// numbers are not consecutive, and because a node merges ranges if a gap has more than 16.
type GapRange struct {
	// From and Through are inclusive bounds on the messages' [Delivery.Sequence]. For CauseUpstream, CauseFarUpstream and
	// CauseReplaced, the messages were lost in another cluster or subscription, so the bounds only mark the position at which the
	// loss became known.
	From    uint64 `json:"from"`
	Through uint64 `json:"through"`
	// Messages is the number of lost messages in the range.
	Messages uint64 `json:"messages"`
	// Cause is the most frequent cause in the range.
	Cause Cause `json:"cause"`
}

// Cause is why messages were lost. Later versions of Posthouse may add causes.
type Cause string

// The causes of a gap. The first four mean that the message was dropped because of the field of [Limits] with the same name.
const (
	CauseMaxMessages   Cause = "max-messages"
	CauseMaxBytes      Cause = "max-bytes"
	CauseMaxAge        Cause = "max-age"
	CauseMaxDeliveries Cause = "max-deliveries"
	CauseExpired       Cause = "expired"         // the message's own TTL has expired
	CauseDisk          Cause = "disk"            // dropped from one of the largest backlogs because disk space was low
	CauseLimitInFlight Cause = "limit-in-flight" // dropped at a limit while in flight, so it may have been processed
	CauseSuspended     Cause = "suspended"       // published while the subscription was suspended
	CauseOperator      Cause = "operator"        // skipped or purged by an operator
	CauseSeek          Cause = "seek"            // a seek moved the subscription past the message
	CauseRequeued      Cause = "requeued"        // a dead letter was moved back to its original subscription
	CausePartitioned   Cause = "partitioned"     // published at a partitioned node that did not know the subscription
	CauseRecovered     Cause = "recovered"       // the cluster was recovered from one node
	CauseRestored      Cause = "restored"        // the cluster was restored from a backup
	// The message was dropped by a cluster that forwards to this cluster. The count is an upper bound.
	CauseUpstream    Cause = "upstream"
	CauseFarUpstream Cause = "far-upstream" // dropped by a cluster that forwards to the upstream cluster
	// The message was left in an earlier subscription that this subscription has replaced. The count is an upper bound.
	CauseReplaced     Cause = "replaced"
	CauseDisconnected Cause = "disconnected" // published while a non-durable consumer was reconnecting
	CauseRemoved      Cause = "removed"      // the subscription was removed or expired while the consumer reconnected
	CauseWindow       Cause = "window"       // the buffer of a non-durable consumer was full
)

// String describes the gap, as in "42 messages lost (2 expired, 40 max-age)".
func (g Gap) String() string {
	var parts []string
	if g.Messages > 0 {
		noun := "messages"
		if g.Messages == 1 {
			noun = "message"
		}
		loss := fmt.Sprintf("%d %s lost (%s)", g.Messages, noun, g.Reasons())
		if g.UpperBound {
			loss = "up to " + loss
		}
		parts = append(parts, loss)
	}
	if g.PartitionedUnknown > 0 {
		parts = append(parts, fmt.Sprintf("an unknown number of messages lost (%s)", CausePartitioned))
	}
	if g.UnknownCause != "" {
		parts = append(parts, fmt.Sprintf("an unknown number of messages lost (%s)", g.UnknownCause))
	}
	return strings.Join(parts, ", and ")
}

// Reasons lists the causes, as in "2 expired, 40 max-age". A single cause is listed without a count, as in "max-age".
func (g Gap) Reasons() string {
	var reasons []string
	for _, cause := range slices.Sorted(maps.Keys(g.Causes)) {
		if len(g.Causes) == 1 {
			return string(cause)
		}
		reasons = append(reasons, fmt.Sprintf("%d %s", g.Causes[cause], cause))
	}
	return strings.Join(reasons, ", ")
}

// GapOf returns the gap that a node has reported in a message, or nil. It is for programs that use go-amqp directly.
func GapOf(m *goamqp.Message) *Gap {
	if m == nil {
		return nil
	}
	fields, ok := m.Annotations[annotationGap].(map[string]any)
	if !ok {
		return nil
	}
	unknownCause, _ := fields["unknown-cause"].(string)
	upperBound, _ := fields["upper-bound"].(bool)
	g := &Gap{
		Messages:           unsigned(fields["messages"]),
		UpperBound:         upperBound,
		Total:              unsigned(fields["total"]),
		Causes:             map[Cause]uint64{},
		PartitionedUnknown: unsigned(fields["partitioned-unknown"]),
		UnknownCause:       Cause(unknownCause),
	}
	causes, _ := fields["causes"].(map[string]any)
	for cause, n := range causes {
		g.Causes[Cause(cause)] = unsigned(n)
	}
	ranges, _ := fields["ranges"].([]any)
	for _, r := range ranges {
		g.Ranges = append(g.Ranges, gapRangeOf(r))
	}
	return g
}

func gapRangeOf(value any) GapRange {
	fields, _ := value.(map[string]any)
	cause, _ := fields["cause"].(string)
	return GapRange{
		From:     unsigned(fields["from"]),
		Through:  unsigned(fields["through"]),
		Messages: unsigned(fields["messages"]),
		Cause:    Cause(cause),
	}
}

// gapFilter removes repeated gap reports, so that a consumer's gaps still add up after a failover. If the acknowledgement of a
// delivery with a gap is lost in the failover, the node reports the same drops again on the new link. The application does not
// see the failover, and so could not recognize the repetition.
//
// The filter compares running totals. For example, the old link's last gap had Total 100, and the new link's first gap has
// Messages 30 and Total 110. Only 10 of these drops are new, so the application gets a gap with Messages 10.
type gapFilter struct {
	// allowsRepeats turns off the removal of repeats. It is set in two cases, in which totals cannot identify a repeat:
	//   - With competing consumers, the total includes drops that were reported to another consumer. If that consumer crashes,
	//     the drops are reported again. They do not raise the total, but are new to this consumer.
	//   - In a replay, each link has its own total.
	allowsRepeats bool

	total         uint64 // Gap.Total of the latest gap
	mayRepeat     bool   // the link has changed, and its first gap must be checked for repeats
	wasUnattached bool   // the link has changed, and the new link has delivered nothing yet
}

func (f *gapFilter) linkChanged() {
	f.mayRepeat = !f.allowsRepeats
	f.wasUnattached = true
}

// filter returns the gap to report with d, or nil.
func (f *gapFilter) filter(d *Delivery) *Gap {
	isDirect := d.Sequence == 0
	g := GapOf(d.Raw)
	if isDirect && f.wasUnattached {
		g = joinGaps(&Gap{UnknownCause: CauseDisconnected}, g)
	}
	f.wasUnattached = false
	if g == nil || isDirect {
		// A direct (not stored) message goes to a consumer without a durable subscription. Each link of such a consumer counts
		// from zero and never repeats the drops of an earlier link, so the gap needs no filtering.
		return g
	}
	// Keep only the drops by which the total has grown. If the total has fallen instead, the counters have restarted, for example
	// because the cluster was restored from a backup, and the whole gap is new.
	if f.mayRepeat && g.Total >= f.total {
		g.keepLast(g.Total - f.total)
	}
	f.mayRepeat = false
	f.total = g.Total
	if g.Messages == 0 && g.PartitionedUnknown == 0 && g.UnknownCause == "" {
		return nil
	}
	return g
}

// restart replaces gapFilter.filter for the first delivery after the consumer has recreated a lost subscription. The old backlog
// and its counters are gone, so the gap reports an unknown loss with CauseRemoved.
func (f *gapFilter) restart(d *Delivery) *Gap {
	f.total = 0
	g := cmp.Or(f.filter(d), new(Gap))
	g.UnknownCause = CauseRemoved
	return g
}

// keepLast reduces the gap to at most the last n messages. The causes of the removed messages are unknown, so the count of each
// cause is only capped at n.
func (g *Gap) keepLast(n uint64) {
	g.Messages = min(g.Messages, n)
	for cause, count := range g.Causes {
		g.Causes[cause] = min(count, n)
	}
	if n == 0 {
		clear(g.Causes)
		g.UpperBound = false
	}
	// Keep the ranges of the last n messages. If only a part of a range is kept, From and Through stay unchanged, because the
	// positions of the messages within the range are unknown.
	first := len(g.Ranges)
	for first > 0 && n > 0 {
		first--
		r := &g.Ranges[first]
		r.Messages = min(r.Messages, n)
		n -= r.Messages
	}
	g.Ranges = g.Ranges[first:]
}

// joinGaps merges two gaps. Either gap may be nil.
func joinGaps(earlier, later *Gap) *Gap {
	if earlier == nil || later == nil {
		return cmp.Or(earlier, later)
	}
	causes := map[Cause]uint64{}
	maps.Copy(causes, earlier.Causes)
	for cause, count := range later.Causes {
		causes[cause] += count
	}
	return &Gap{
		Messages:           earlier.Messages + later.Messages,
		UpperBound:         earlier.UpperBound || later.UpperBound,
		Total:              max(earlier.Total, later.Total),
		Causes:             causes,
		Ranges:             slices.Concat(earlier.Ranges, later.Ranges),
		PartitionedUnknown: max(earlier.PartitionedUnknown, later.PartitionedUnknown),
		UnknownCause:       cmp.Or(later.UnknownCause, earlier.UnknownCause),
	}
}
