package shard

import "math"

// spans is a set of disjoint, non-empty ranges of messages in one feed (a log of messages). A span is a range in this set. A
// cursor uses spans for the messages that it has settled (acknowledged or dropped) out of order, and a feed uses spans for its
// holes (deleted ranges).
//
// Adjacent ranges are merged, so each range is preceded by a message that is in no range. That bounds the size of the set: a
// cursor has no more ranges than unsettled messages, and a feed has no more holes than stored messages.
//
// For example, a cursor that has settled everything up to 10, and also 12, 13 and 15, has the ranges 12-13 and 15. Settling 14
// merges both into 12-15.
type spans struct {
	seqMap[Range]        // keyed by Range.From
	totals        Totals // the sum over the ranges
}

// next returns the first range that ends at or after seq.
func (s *spans) next(seq uint64) (Range, bool) {
	if r, ok := s.atOrBefore(seq); ok && r.Through >= seq {
		return r, true
	}
	return s.atOrAfter(seq)
}

func (s *spans) last() (Range, bool) { return s.atOrBefore(math.MaxUint64) }

func (s *spans) contains(seq uint64) bool {
	r, ok := s.atOrBefore(seq)
	return ok && r.Through >= seq
}

// subtract appends to buf, in order, the non-empty parts of r that are not in s. Every Range carries the feed's running totals of
// messages and bytes at its two ends. If r's totals contradict those of a span, subtract returns buf unchanged and false.
//
// Consistency is checked with p.follows(q). That holds if position p is at or after position q, and the difference between their
// totals is possible: for example, 5 seqs cannot hold 6 messages.
func (s *spans) subtract(r Range, buf []Range) ([]Range, bool) {
	if !r.end().follows(r.begin()) {
		return buf, false
	}
	if s.len() == 0 {
		return appendPiece(buf, r), true // the usual case: everything is settled in order
	}
	// Walk the spans that overlap r, in order. For each span, append the part of r that precedes the span, and then move the
	// start of r past the span. The follows calls check r against these spans and their two neighbors, because a piece with wrong
	// totals would corrupt the cursor's or feed's counters permanently.
	start := len(buf)
	first := r.From
	if previous, ok := s.atOrBefore(r.From); ok {
		if previous.Through >= r.From {
			// r starts inside this span, so the walk must include the span.
			first = previous.From
		} else if !r.begin().follows(previous.end()) {
			return buf, false
		}
	}
	for e := range s.from(first) {
		if e.From > r.Through {
			// This span and all later spans lie beyond r.
			if !e.begin().follows(r.end()) {
				return buf[:start], false
			}
			break
		}
		if e.From > r.From {
			// The part of r before this span is not in s.
			if !e.begin().follows(r.begin()) {
				return buf[:start], false
			}
			buf = appendPiece(buf, Range{From: r.From, Through: e.From - 1, Before: r.Before, After: e.Before})
		} else if !r.begin().follows(e.begin()) {
			return buf[:start], false
		}
		if e.Through >= r.Through {
			// The span covers the rest of r.
			if !e.end().follows(r.end()) {
				return buf[:start], false
			}
			return buf, true
		}
		if !r.end().follows(e.end()) {
			return buf[:start], false
		}
		r.From = e.Through + 1
		r.Before = e.After
	}
	return appendPiece(buf, r), true
}

// appendPiece appends r to buf unless r is empty.
func appendPiece(buf []Range, r Range) []Range {
	if r.After == r.Before {
		return buf
	}
	return append(buf, r)
}
