package client

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	goamqp "github.com/Azure/go-amqp"
)

// Gap reports messages that a subscriber will not get, most often because its backlog was at a limit.
//
// Gaps add up: the distinct messages that a consumer receives, plus the sum of Messages, equal what was accepted. A gap can be
// reported a second time to another [Consumer], or in a queue or shared subscription, if its delivery was not acknowledged.
type Gap struct {
	// Messages is the number of lost messages.
	Messages uint64 `json:"messages"`
	// UpperBound means that fewer may have been lost. For example, a purge also counts the messages that were being processed.
	UpperBound bool `json:"upperBound,omitempty"`
	// Total is the subscription's running total, including Messages. Without a durable subscription, it restarts at a reconnect.
	Total uint64 `json:"total"`
	// Causes divides Messages by cause. Just after a failover, it can also count messages of an earlier gap.
	Causes map[Cause]uint64 `json:"causes"`
	// Ranges says which messages were lost, in the order in which they were dropped. Those of CausePartitioned are in none,
	// and neither are direct messages.
	Ranges []GapRange `json:"ranges,omitempty"`

	// PartitionedUnknown is the number of partitioned nodes at which further messages may have bypassed the subscription.
	PartitionedUnknown uint64 `json:"partitionedUnknown,omitempty"`
	// UnknownCause, if not empty, is why an unknown number of further messages may be missing. Messages can then be 0.
	UnknownCause Cause `json:"unknownCause,omitempty"`
}

// GapRange locates some of the messages of a [Gap]. Not every number in it is that of a lost message: sequence numbers are not
// consecutive, and a node merges ranges when it has more than 16.
type GapRange struct {
	// From and Through are inclusive bounds on the messages' [Delivery.Sequence]. For CauseUpstream, CauseFarUpstream and
	// CauseReplaced they say only where the loss became known.
	From    uint64 `json:"from"`
	Through uint64 `json:"through"`
	// Messages is the number of lost messages.
	Messages uint64 `json:"messages"`
	// Cause is the most frequent cause among them.
	Cause Cause `json:"cause"`
}

// Cause is why messages were lost. Later versions of Posthouse may add causes.
type Cause string

// The causes of a gap.
const (
	CauseMaxMessages   Cause = "max-messages"
	CauseMaxBytes      Cause = "max-bytes"
	CauseMaxAge        Cause = "max-age"
	CauseMaxDeliveries Cause = "max-deliveries"
	CauseExpired       Cause = "expired"         // the message's own TTL has ended
	CauseDisk          Cause = "disk"            // the backlog was among the largest while the disks were short
	CauseLimitInFlight Cause = "limit-in-flight" // it exceeded a limit after it was delivered, so it may have been processed
	CauseSuspended     Cause = "suspended"       // it was published while the subscription was suspended
	CauseOperator      Cause = "operator"        // it was skipped or purged
	CauseSeek          Cause = "seek"            // a seek moved the subscription past it
	CauseRequeued      Cause = "requeued"        // it was a dead letter, and went back to its subscription
	CausePartitioned   Cause = "partitioned"     // it was published at a partitioned node that did not know the subscription
	CauseRecovered     Cause = "recovered"       // the cluster was recovered from one node
	CauseRestored      Cause = "restored"        // the cluster was restored from a backup
	CauseUpstream      Cause = "upstream"        // a cluster that forwards to this one dropped it; the count is an upper bound
	CauseFarUpstream   Cause = "far-upstream"    // the same, at a cluster that forwards to that one
	CauseReplaced      Cause = "replaced"        // it was in a subscription that this one replaced; the count is an upper bound
	CauseDisconnected  Cause = "disconnected"    // it was published while a consumer without a durable subscription reconnected
	CauseRemoved       Cause = "removed"         // the durable subscription was removed, or expired, while its consumer reconnected
	CauseWindow        Cause = "window"          // the buffer of a consumer without a durable subscription was full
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

// Reasons lists the causes: "2 expired, 40 max-age", or "max-age" if there is only one.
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

// gapFilter makes a consumer's gaps add up across its links. The application does not see a failover, so it could not tell
// that a new link repeats the drops whose acknowledgement was lost.
type gapFilter struct {
	// allowsRepeats turns off the removal of repeats. Below the total that this consumer has seen, there can be drops that were
	// reported only to another consumer, which has crashed. And each link of a replay has a total of its own.
	allowsRepeats bool

	total         uint64 // of the latest gap
	mayRepeat     bool   // the current link is not the first, and has not reported a gap
	wasUnattached bool   // the current link is not the first, and has not delivered a message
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
		// Without a durable subscription, each link counts from zero and repeats nothing.
		return g
	}
	// A total that has gone down belongs to counters that have restarted, for example after a seek.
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

// restart is filter for the first delivery of a subscription that was created again. The old backlog is lost, with its counters.
func (f *gapFilter) restart(d *Delivery) *Gap {
	f.total = 0
	g := cmp.Or(f.filter(d), new(Gap))
	g.UnknownCause = CauseRemoved
	return g
}

// keepLast reduces the gap to at most n messages. With several causes, it cannot know which of them the others had.
func (g *Gap) keepLast(n uint64) {
	g.Messages = min(g.Messages, n)
	for cause, count := range g.Causes {
		g.Causes[cause] = min(count, n)
	}
	if n == 0 {
		clear(g.Causes)
		g.UpperBound = false
	}
	// A range that is partly kept has the same bounds, since it does not say how its messages are spread.
	first := len(g.Ranges)
	for first > 0 && n > 0 {
		first--
		r := &g.Ranges[first]
		r.Messages = min(r.Messages, n)
		n -= r.Messages
	}
	g.Ranges = g.Ranges[first:]
}

// joinGaps returns one gap with the losses of both. Either may be nil.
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
