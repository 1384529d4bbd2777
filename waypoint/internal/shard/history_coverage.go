package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A history (the messages retained for replay) does not always reach equally far back for all its addresses. When the pattern of
// a retention rule is widened, the new history inherits the messages of the old history, but has no earlier messages of the added
// addresses. For example, after news.eu is widened to news.#:
//
//	news.eu   |-----------------------
//	news.#                  |---------
//	                     widened     now
//
// The history's oldest message therefore says nothing about what a replay would miss. So the history keeps one Coverage for each
// inherited pattern, and one for its own pattern.

// Coverage says that a history has every message of Address whose seq is above Floor. The Truncation says why earlier messages
// are missing.
type Coverage struct {
	Address string // an address or a pattern
	Floor   uint64
	Truncation
}

// Truncation describes a history's latest drop, or the history's creation if nothing was dropped.
type Truncation struct {
	Time  int64       // when the drop or creation happened, in milliseconds of the Raft group's monotonic (elapsed) time
	Age   int64       // the dropped message was at least this many milliseconds old
	Cause model.Cause // 0 if no message was dropped
}

// complete returns the elapsed time since which the history has every message.
func (t Truncation) complete() int64 { return t.Time - t.Age }

// recordTruncation records that a history has dropped its oldest messages.
func (c *cursor) recordTruncation(cause model.Cause, time int64) {
	if cause == model.CauseExpired {
		return // no replay would deliver expired messages, so the history is still complete
	}
	c.truncation = Truncation{Time: time, Cause: cause}
	if cause == model.CauseMaxAge {
		c.truncation.Age = c.limits.MaxAge().Milliseconds()
	}
	c.dirty |= dirtyCursor
}

// Coverage describes how far back a replay of view (an address or pattern, and a selector) can reach. Of the histories that cover
// the view, Coverage uses the one that reaches furthest back. The result whole is the Coverage that is valid for every address of
// the view. The result parts also includes the Coverages that are valid for only some of these addresses. For the view news.# in
// the example above, whole is the Coverage of news.#, and parts has those of news.eu and news.#. Both results are empty if no
// history covers the view.
func (m *Machine) Coverage(view View) (whole Coverage, parts []Coverage) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	longest := m.longestHistory(view)
	if longest == nil {
		return whole, nil
	}
	parts = overlapping(longest.coverage(), view.Address)
	// parts is sorted so that the Coverages that reach furthest back come first. This loop runs backward, so whole ends up as the
	// Coverage that reaches furthest back among those that include every address of the view.
	for _, part := range slices.Backward(parts) {
		if model.Subscribes(part.Address, view.Address) {
			whole = part
		}
	}
	return whole, parts
}

// coverage returns a history's current Coverages. c.inherited describes the history at the time when it inherited its messages.
// If the history has dropped messages since then, the returned Coverages begin correspondingly later.
func (c *cursor) coverage() []Coverage {
	if c.inherited == nil {
		return []Coverage{{Address: c.feed.view.Address, Floor: c.floor.Seq, Truncation: c.truncation}}
	}
	parts := slices.Clone(c.inherited)
	for i, part := range parts {
		if part.Floor >= c.floor.Seq {
			continue // the history has dropped nothing after this part's Floor
		}
		parts[i].Floor = c.floor.Seq
		// Keep whichever Truncation gives the later time from which the messages are complete: the history's latest drop, or the
		// part's own.
		if c.truncation.Cause != 0 && c.truncation.complete() >= part.complete() {
			parts[i].Truncation = c.truncation
		}
	}
	return parts
}

// inheritCoverage is called when a new history seeks back to take over the messages of older histories. It sets newer.inherited
// to the Coverages of the longest history that covers newer's view, and of the histories whose views newer covers. The call must
// precede the seek, while newer's floor still shows where its own messages begin.
func (m *Machine) inheritCoverage(newer *cursor) {
	all := m.longestHistory(newer.feed.view).coverage()
	for _, c := range m.historyCursors {
		if newer.covers(c.feed.view) { // including newer itself
			all = append(all, c.coverage()...)
		}
	}
	newer.inherited = overlapping(all, newer.feed.view.Address)
}

// overlapping returns the Coverages whose Address overlaps pattern, sorted so that those that reach furthest back come first. Of
// several Coverages with the same Address, only the first is kept.
func overlapping(all []Coverage, pattern string) (parts []Coverage) {
	// Comparing every field makes the result independent of the order of the histories, which may differ between
	// replicas.
	slices.SortFunc(all, func(a, b Coverage) int {
		return cmp.Or(cmp.Compare(a.Floor, b.Floor), cmp.Compare(a.complete(), b.complete()),
			cmp.Compare(a.Time, b.Time), cmp.Compare(a.Cause, b.Cause), cmp.Compare(a.Address, b.Address))
	})
	for _, part := range all {
		hasLonger := slices.ContainsFunc(parts, func(other Coverage) bool { return other.Address == part.Address })
		if !hasLonger && model.Overlap(part.Address, pattern) {
			parts = append(parts, part)
		}
	}
	return parts
}
