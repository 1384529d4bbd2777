package shard

import (
	"slices"
	"sort"

	"github.com/posthouse/posthouse/waypoint/model"
)

// spans is a sorted list of disjoint ranges in one topic. Adjacent ranges with the same cause are merged.
type spans []Settled

// subtract appends to buf, in order, the non-empty parts of r that are not in s. If r's totals are inconsistent with s,
// it returns buf unchanged and false.
func (s spans) subtract(r Range, buf []Range) ([]Range, bool) {
	start := len(buf)
	i := s.search(r.From)
	if !r.end().follows(r.begin()) || i > 0 && !r.begin().follows(s[i-1].end()) {
		return buf, false
	}
	for ; i < len(s) && s[i].From <= r.Through; i++ {
		e := &s[i].Range
		if e.From > r.From {
			if !e.begin().follows(r.begin()) {
				return buf[:start], false
			}
			buf = appendPiece(buf, Range{From: r.From, Through: e.From - 1, Before: r.Before, After: e.Before})
		} else if !r.begin().follows(e.begin()) {
			return buf[:start], false
		}
		if e.Through >= r.Through {
			if !e.end().follows(r.end()) {
				return buf[:start], false
			}
			return buf, true
		}
		if !r.end().follows(e.end()) {
			return buf[:start], false
		}
		r.From, r.Before = e.Through+1, e.After
	}
	if i < len(s) && !s[i].begin().follows(r.end()) {
		return buf[:start], false
	}
	return appendPiece(buf, r), true
}

// appendPiece appends r unless it is empty.
func appendPiece(buf []Range, r Range) []Range {
	if r.After == r.Before {
		return buf
	}
	return append(buf, r)
}

// add inserts a range that subtract returned.
func (s spans) add(r Range, cause model.Cause) spans {
	from := s.search(r.From)
	to := from
	if from > 0 && s[from-1].Cause == cause && s[from-1].After.Messages == r.Before.Messages {
		from--
		r.From, r.Before = s[from].From, s[from].Before
	}
	if to < len(s) && s[to].Cause == cause && s[to].Before.Messages == r.After.Messages {
		r.Through, r.After = s[to].Through, s[to].After
		to++
	}
	return slices.Replace(s, from, to, Settled{Range: r, Cause: cause})
}

// absorb removes the leading spans that are contiguous with pos, and returns the position at their end.
func (s spans) absorb(pos Position) (spans, Position) {
	n := 0
	for n < len(s) && s[n].Before.Messages == pos.Totals.Messages {
		pos = Position{Seq: s[n].Through, Totals: s[n].After}
		n++
	}
	return slices.Delete(s, 0, n), pos
}

func (s spans) contains(seq uint64) bool {
	i := s.search(seq)
	return i < len(s) && s[i].From <= seq
}

// search returns the index of the first span that ends at or after seq.
func (s spans) search(seq uint64) int {
	return sort.Search(len(s), func(i int) bool { return s[i].Through >= seq })
}

func (s spans) totals() Totals {
	var t Totals
	for i := range s {
		t = t.Add(s[i].Totals())
	}
	return t
}

// diff calls remove with the From of each span in before that has no counterpart in after. It calls put for each span
// in after that is new or changed.
func (before spans) diff(after spans, remove func(from uint64), put func(*Settled)) {
	i := 0
	for j := range after {
		for i < len(before) && before[i].From < after[j].From {
			remove(before[i].From)
			i++
		}
		if i < len(before) && before[i].From == after[j].From {
			if before[i] != after[j] {
				put(&after[j])
			}
			i++
			continue
		}
		put(&after[j])
	}
	for ; i < len(before); i++ {
		remove(before[i].From)
	}
}
