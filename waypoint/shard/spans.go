package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// spans are ranges of one topic's positions, sorted and apart. Neighbours that touch (no message lies between) and have
// the same cause are one.
type spans []Settled

// subtract appends to buf what of r is not in s, in order, without parts that hold no message. False means that the totals
// of r can't be right beside those of s; then buf is unchanged.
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

// appendPiece appends r if it holds a message.
func appendPiece(buf []Range, r Range) []Range {
	if r.After == r.Before {
		return buf
	}
	return append(buf, r)
}

// add puts in a range that rest gave out.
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
	if to == from+1 {
		s[from] = Settled{Range: r, Cause: cause}
		return s
	}
	return slices.Replace(s, from, to, Settled{Range: r, Cause: cause})
}

// absorb removes the spans that touch pos at the front, one after the other, and returns the position at their end.
func (s spans) absorb(pos Position) (spans, Position) {
	n := 0
	for n < len(s) && s[n].Before.Messages == pos.Totals.Messages {
		pos = Position{Seq: s[n].Through, Totals: s[n].After}
		n++
	}
	return s.dropFront(n), pos
}

// dropFront keeps the memory, so that a list that loses at its front and gains at its end does not grow.
func (s spans) dropFront(n int) spans {
	if n == 0 {
		return s
	}
	return s[:copy(s, s[n:])]
}

// contains says whether seq lies in one of the spans.
func (s spans) contains(seq uint64) bool {
	i := s.search(seq)
	return i < len(s) && s[i].From <= seq
}

// search is the index of the first span that does not end before seq.
func (s spans) search(seq uint64) int {
	i, _ := slices.BinarySearchFunc(s, seq, func(e Settled, seq uint64) int {
		switch {
		case e.Through < seq:
			return -1
		case e.Through > seq:
			return 1
		}
		return 0
	})
	return i
}

// totals is what the spans hold together.
func (s spans) totals() Totals {
	var t Totals
	for i := range s {
		t = t.Add(s[i].Totals())
	}
	return t
}

// diff calls gone for each key (a span's first position) of before that is not in after, and put for each span of after
// that is not the same in before. Both are sorted.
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
