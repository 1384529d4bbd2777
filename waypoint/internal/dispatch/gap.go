package dispatch

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// GapReports makes sure that a subscriber learns of every message that its subscription has dropped (G6). The drops that the
// subscriber has not acknowledged yet are called the gap, and reports about them are attached to ordinary deliveries. GapReports
// decides which drops each delivery reports, and how far the gap may be acknowledged. No two outstanding deliveries report the
// same drop, and a drop is acknowledged only when a delivery that reported the drop is accepted.
//
// A subscription numbers its drops 1, 2, 3 and so on. These numbers are called versions (see model.Gap), and a report covers a
// span of versions. Spans do not overlap, so no two links count the same drop. When a delivery ends without being accepted, the
// span becomes free, and the next delivery reports the span again. If both deliveries use the same link, the store client removes
// the repeated report, but accepting the second delivery still acknowledges the span.
//
// The shard can acknowledge only a prefix of the gap, so an accepted span waits here until all earlier spans are accepted. It
// would be wrong to acknowledge the earlier spans along with a later span, because they may have gone to another link, whose
// consumer may never see them.
//
// For example, delivery A reports the drops 1 to 5, and delivery B reports 6 to 8. B is accepted, but nothing can be acknowledged
// yet. A is released, so the next delivery, C, reports 1 to 5 again. When C is accepted, TakeAck returns 8.
//
// A delivery remembers its report by a ticket, which is the span's last version: 5 for A, and 8 for B. Ticket 0 means no report,
// and is valid in every method. The zero GapReports is ready for use. The number of spans is at most about twice the number of
// outstanding deliveries.
type GapReports struct {
	Latest    uint64 // the version of the newest drop, as of the last Update; 0 if there is no gap
	committed uint64 // the last version whose acknowledgment is committed or proposed
	// spans holds the reported versions above GapReports.committed. The spans are sorted, and adjacent accepted spans are merged.
	spans []gapSpan

	// frontier is the last version of the most recent report that reached the newest drop, and frontierTotalByCause is a copy of
	// shard.Cursor.GapTotalByCause from that moment. correctCauses subtracts this copy from the current totals, which gives the
	// exact number of drops after frontier for each cause.
	frontier             uint64
	frontierTotalByCause [model.NumCauses]uint64
}

// gapSpan is the range of versions (after, through]. Until the span is accepted, through is the span's ticket.
type gapSpan struct {
	after, through uint64
	accepted       bool
}

// Update records the shard's current gap. Call Update when the cursor is opened, and after each drop or seek.
func (g *GapReports) Update(gap *model.Gap) {
	g.Latest = gap.Version
	if gap.After <= g.committed {
		return
	}
	// The drops through gap.After need no report, because they were acknowledged under an earlier leader, or undone by a seek.
	g.committed = gap.After
	g.spans = slices.DeleteFunc(g.spans, func(s gapSpan) bool { return s.through <= g.committed })
}

// firstFree returns the first span that no report covers, and where to insert that span in spans. The span is empty if every
// version is covered.
func (g *GapReports) firstFree() (index int, free gapSpan) {
	free = gapSpan{after: g.committed, through: g.Latest}
	for i, s := range g.spans {
		if s.after > free.after {
			free.through = min(s.after, g.Latest)
			return i, free
		}
		free.after = s.through
	}
	return len(g.spans), free
}

// Send returns the report and the ticket for a delivery that is about to be sent, or nil and 0 if no report is due. The callback
// fetches the subscription's replicated state, and runs only if a report is due.
func (g *GapReports) Send(cursor func() (shard.Cursor, bool)) (report *model.Gap, ticket uint64) {
	if _, free := g.firstFree(); free.through <= free.after {
		return nil, 0
	}
	// The shard's gap may have changed since the last Update. Update again and recompute the free span, so that the span matches
	// the gap from which the report is built.
	cur, _ := cursor()
	g.Update(&cur.Gap)
	index, free := g.firstFree()
	if free.through <= free.after {
		return nil, 0
	}
	g.spans = slices.Insert(g.spans, index, free)
	report = clipGap(cur.Gap, free)
	if free.through == g.Latest {
		g.correctCauses(report, &cur.GapTotalByCause)
	}
	return report, free.through
}

// clipGap returns the part of a gap that lies in s.
func clipGap(gap model.Gap, s gapSpan) *model.Gap {
	// Gap.Total is the running total of all dropped messages. Subtract the drops after the span, so that the report gives the
	// total as of the span's end. A range holds r.Messages consecutive versions that end at r.Version, so r.Version-s.through of
	// its drops lie after the span, but at least 0 and at most r.Messages.
	for _, r := range gap.Ranges {
		gap.Total -= min(r.Messages, r.Version-min(r.Version, s.through))
	}
	part := gap.Keep(func(after, through uint64) uint64 {
		after = max(after, s.after)
		through = min(through, s.through)
		return through - min(after, through)
	})
	part.After = s.after
	part.Version = s.through
	for i := range part.Ranges {
		part.Ranges[i].Version = min(part.Ranges[i].Version, s.through)
	}
	return &part
}

// correctCauses replaces the estimated counts in report.Causes with exact counts, if possible. report must reach the end of the
// gap, and totals are the current running totals by cause. The counts are often estimates because the shard merges drops into
// ranges, and Gap.Keep can only estimate the causes for a part of a range.
func (g *GapReports) correctCauses(report *model.Gap, totals *[model.NumCauses]uint64) {
	var causes [model.NumCauses]uint64
	var messages uint64
	for cause := range causes {
		causes[cause] = totals[cause] - g.frontierTotalByCause[cause]
		messages += causes[cause]
	}
	// causes counts all drops since g.frontier. The counts fit this report only if the report begins at g.frontier and has the
	// same number of messages. Otherwise keep the estimates. Keep them too if a seek has marked the report as an upper bound,
	// which the totals do not show.
	isMarkedBySeek := report.Causes[model.CauseSeek] > 0 && causes[model.CauseSeek] == 0
	if report.After == g.frontier && messages == report.Messages && !isMarkedBySeek {
		report.Causes = causes
	}
	g.frontier = report.Version
	g.frontierTotalByCause = *totals
}

// Adopt records that a reattaching link still holds a delivery that reported the versions (after, through], and returns the
// delivery's ticket. The ticket is 0 if the drops have been reported again or acknowledged meanwhile.
func (g *GapReports) Adopt(after, through uint64) (ticket uint64) {
	after = max(after, g.committed)
	index, _ := g.search(after + 1)
	overlaps := index < len(g.spans) && g.spans[index].after < through
	if through <= after || through > g.Latest || overlaps {
		return 0
	}
	g.spans = slices.Insert(g.spans, index, gapSpan{after: after, through: through})
	return through
}

// search returns the index of the first span that ends at or after version, and whether version is that span's ticket.
func (g *GapReports) search(version uint64) (index int, isTicket bool) {
	index, found := slices.BinarySearchFunc(g.spans, version, func(s gapSpan, v uint64) int { return cmp.Compare(s.through, v) })
	return index, found && !g.spans[index].accepted
}

// Returned records that a delivery has ended without being accepted: it was released, rejected, lost, dropped, or undone by a
// seek. The delivery's span becomes free, so that another delivery reports those drops. Returned also clears *ticket, because a
// later report may get the same number.
func (g *GapReports) Returned(ticket *uint64) {
	if i, ok := g.search(*ticket); ok {
		g.spans = slices.Delete(g.spans, i, i+1)
	}
	*ticket = 0
}

// Accepted records that the acceptance of a delivery is being committed, and clears the ticket.
func (g *GapReports) Accepted(ticket *uint64) {
	i, ok := g.search(*ticket)
	*ticket = 0
	if !ok {
		return
	}
	g.spans[i].accepted = true
	// The order matters, because joining at i-1 first would shift the span at i.
	g.joinWithNext(i)
	g.joinWithNext(i - 1)
}

func (g *GapReports) joinWithNext(i int) {
	if i < 0 || i+1 >= len(g.spans) {
		return
	}
	a, b := &g.spans[i], &g.spans[i+1]
	if a.accepted && b.accepted && a.through == b.after {
		a.through = b.through
		g.spans = slices.Delete(g.spans, i+1, i+2)
	}
}

// HasAck reports whether TakeAck has a version to acknowledge, which is so if the span of the oldest unacknowledged drop has been
// accepted.
func (g *GapReports) HasAck() bool {
	return len(g.spans) > 0 && g.spans[0].accepted && g.spans[0].after <= g.committed
}

// TakeAck returns the version for a shard.AckGap, which the caller must propose. HasAck must be true.
func (g *GapReports) TakeAck() (version uint64) {
	g.committed = g.spans[0].through
	g.spans = slices.Delete(g.spans, 0, 1)
	return g.committed
}
