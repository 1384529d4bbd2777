package store

import (
	"cmp"
	"slices"
	"sort"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// GapReport informs a subscriber of messages that the subscription has dropped.
//
// The report also counts the partition loss: publishes that never reached the subscription, because their router was partitioned
// (could not reach a quorum). That count has the cause model.CausePartitioned, and is an upper bound, because the subscription
// might not have selected those messages.
type GapReport struct {
	// Gap.Total includes the partition loss.
	model.Gap
	// Mark says which drops the report covers, so that ReportedGaps can avoid repeating them.
	Mark    GapMark
	Address string
	Shard   uint32
	// PendingNodes is the number of partitioned routers that have not yet reported how many publishes bypassed the subscription.
	PendingNodes uint64
	// MayCountReceived is set if the client may have received some of the dropped messages on its link, before its edge router
	// failed over. The report is then an upper bound, whatever its causes.
	MayCountReceived bool
}

// Annotation returns the value of the delivery's gap annotation.
func (g *GapReport) Annotation() amqp.Map {
	causes := amqp.Map{}
	isUpperBound := false
	for cause, n := range g.Causes {
		if n > 0 {
			causes = append(causes, amqp.MapEntry{Key: model.Cause(cause).String(), Value: n})
			isUpperBound = isUpperBound || model.Cause(cause).IsUpperBound() || g.MayCountReceived
		}
	}
	slices.SortFunc(causes, func(a, b amqp.MapEntry) int { return cmp.Compare(a.Key.(string), b.Key.(string)) })
	var ranges []any
	for _, r := range g.Ranges {
		ranges = append(ranges, amqp.Map{
			{Key: "from", Value: r.From}, {Key: "through", Value: r.Through},
			{Key: "messages", Value: r.Messages}, {Key: "cause", Value: r.Cause.String()},
		})
	}
	m := amqp.Map{
		{Key: "messages", Value: g.Messages}, {Key: "total", Value: g.Total},
		{Key: "address", Value: g.Address}, {Key: "shard", Value: g.Shard},
		{Key: "causes", Value: causes}, {Key: "ranges", Value: ranges},
	}
	if isUpperBound {
		m = append(m, amqp.MapEntry{Key: "upper-bound", Value: true})
	}
	if g.PendingNodes > 0 {
		m = append(m, amqp.MapEntry{Key: "partitioned-unknown", Value: g.PendingNodes})
	}
	if g.UnknownCause != 0 {
		m = append(m, amqp.MapEntry{Key: "unknown-cause", Value: g.UnknownCause.String()})
	}
	return m
}

// GapMark says which drops a GapReport covers.
type GapMark struct {
	Subscription uint64 // the store's ID for the subscription
	GapSpan
	Partitioned uint64 // the total partition loss up to this report; 0 if the report has no partition loss
}

// GapSpan is a range of a subscription's drops. The drops are numbered 1, 2, 3 and so on, and these numbers are called versions.
// The span covers the versions in (After, Through].
type GapSpan struct{ After, Through uint64 }

// maxGapSpans is the maximum length of ReportedGaps.Spans. Adjacent spans are merged, so a link has many spans only on a shared
// subscription, where the drops in between are reported to other links.
const maxGapSpans = 256

// ReportedGaps remembers which drops have been reported on a link, so that each drop is reported once (G6). Beyond maxGapSpans,
// the oldest span is evicted. At worst, the drops in that span are reported again.
type ReportedGaps struct {
	Subscription uint64
	Spans        []GapSpan // sorted; no two spans are adjacent or overlap
	Partitioned  uint64
}

// Add records a report. If the report is for another subscription than the earlier reports, Add first forgets the earlier
// reports.
func (r *ReportedGaps) Add(m GapMark) {
	if m.Subscription != r.Subscription {
		*r = ReportedGaps{Subscription: m.Subscription}
	}
	r.Partitioned = max(r.Partitioned, m.Partitioned)
	joined := m.GapSpan
	if joined.After >= joined.Through {
		return
	}
	first := sort.Search(len(r.Spans), func(i int) bool { return r.Spans[i].Through >= joined.After })
	end := first
	for ; end < len(r.Spans) && r.Spans[end].After <= m.Through; end++ {
		joined.After = min(joined.After, r.Spans[end].After)
		joined.Through = max(joined.Through, r.Spans[end].Through)
	}
	r.replace(first, end, joined)
}

// Remove undoes Add for the span of a report that did not reach the client.
func (r *ReportedGaps) Remove(span GapSpan) {
	i := slices.IndexFunc(r.Spans, func(s GapSpan) bool { return s.After <= span.After && span.Through <= s.Through })
	if i < 0 || span.After >= span.Through {
		return
	}
	rest := []GapSpan{{r.Spans[i].After, span.After}, {span.Through, r.Spans[i].Through}}
	r.replace(i, i+1, slices.DeleteFunc(rest, func(s GapSpan) bool { return s.After == s.Through })...)
}

func (r *ReportedGaps) replace(first, end int, with ...GapSpan) {
	r.Spans = slices.Replace(r.Spans, first, end, with...)
	if len(r.Spans) > maxGapSpans {
		r.Spans = slices.Delete(r.Spans, 0, 1)
	}
}

// UnreportedParts returns the parts of a span that have not been reported, in order.
func (r *ReportedGaps) UnreportedParts(span GapSpan) (parts []GapSpan) {
	for _, s := range r.Spans {
		if before := (GapSpan{span.After, min(s.After, span.Through)}); before.After < before.Through {
			parts = append(parts, before)
		}
		span.After = max(span.After, s.Through)
	}
	if span.After < span.Through {
		parts = append(parts, span)
	}
	return parts
}

// Unreported returns how many of the versions in (after, through] have not been reported.
func (r *ReportedGaps) Unreported(after, through uint64) uint64 {
	n := through - after
	for _, s := range r.Spans {
		if first, last := max(s.After, after), min(s.Through, through); first < last {
			n -= last - first
		}
	}
	return n
}
