package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// A history that has inherited messages does not reach equally far back for all addresses. After news.eu is widened to news.#:
//
//	news.eu   |-----------------------
//	news.#                  |---------
//	                     widened     now
//
// The history's oldest message therefore says nothing about what a replay would miss. So the history keeps one Coverage for each
// inherited pattern, and one for its own pattern.

// Coverage says that a history has every message of Address after the seq Floor, and why earlier messages are missing.
type Coverage struct {
	Address string // an address or a pattern
	Floor   uint64
	Truncation
}

// Truncation describes a history's latest drop, or the history's creation if nothing was dropped.
type Truncation struct {
	Time  int64       // elapsed time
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

// Coverage describes the first source of a view's History. whole says since when that history has every message of the view.
// parts lists every Coverage that overlaps the view's addresses, including whole. Both results are empty if no history covers the
// view.
func (m *Machine) Coverage(view View) (whole Coverage, parts []Coverage) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	longest := m.longestHistory(view)
	if longest == nil {
		return whole, nil
	}
	parts = overlapping(longest.coverage(), view.Address)
	// The parts are longest first, so the last match of this loop is the longest part that covers the whole view.
	for _, part := range slices.Backward(parts) {
		if model.Subscribes(part.Address, view.Address) {
			whole = part
		}
	}
	return whole, parts
}

// coverage returns a history's current coverage, taking the history's own drops into account.
func (c *cursor) coverage() []Coverage {
	if c.inherited == nil {
		return []Coverage{{Address: c.feed.view.Address, Floor: c.floor.Seq, Truncation: c.truncation}}
	}
	parts := slices.Clone(c.inherited)
	for i, part := range parts {
		if part.Floor >= c.floor.Seq {
			continue // the drops have not reached this part
		}
		parts[i].Floor = c.floor.Seq
		// A part that became complete later than c.truncation keeps its own Truncation.
		if c.truncation.Cause != 0 && c.truncation.complete() >= part.complete() {
			parts[i].Truncation = c.truncation
		}
	}
	return parts
}

// inheritCoverage gives a new history the coverage of the histories from which its seek takes messages. The call must precede the
// seek.
func (m *Machine) inheritCoverage(newer *cursor) {
	all := m.longestHistory(newer.feed.view).coverage()
	for _, c := range m.historyCursors {
		if newer.covers(c.feed.view) { // including newer itself
			all = append(all, c.coverage()...)
		}
	}
	newer.inherited = overlapping(all, newer.feed.view.Address)
}

// overlapping returns the longest coverage of each pattern that has an address in common with pattern, longest first.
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
