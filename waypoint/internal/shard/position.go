package shard

// A feed is the ordered log of the stored messages of one address or pattern. Each message has a sequence number (seq), and the
// feed keeps running totals of its messages and bytes. Positions and ranges carry these totals, so the size of a range is a
// subtraction, and needs no reading of messages.

// Size returns what one message adds to a feed's totals: one message, and its length plus a fixed Overhead in bytes. For a large
// message, the length must include the tail (the part that is stored separately).
func Size(bytes int) Totals { return Totals{Messages: 1, Bytes: MessageBytes(bytes)} }

// freeAddressBytes is the length up to which a stored address adds nothing to a message's size, because Overhead covers it.
const freeAddressBytes = 64

// WithAddress adds the cost of a stored address to t, which is the size of one message. The argument stored is the address in the
// message's record. A feed stores addresses only if it can hold messages of several addresses: the feed of a pattern, or of a
// subscription whose addresses were edited (see View.Recorded). For other feeds, pass "".
func (t Totals) WithAddress(stored string) Totals {
	t.Bytes += uint64(max(len(stored)-freeAddressBytes, 0))
	return t
}

// Position is the point in a feed just after the sequence number Seq. Totals is the running count of the feed's messages and
// bytes, up to and including Seq.
type Position struct {
	Seq    uint64
	Totals Totals
}

// follows reports whether p can be a position at or after q in the same feed. Besides the order, it checks that the difference in
// the totals is possible: there cannot be more messages than seqs between q and p, and each message counts at least Overhead
// bytes.
func (p Position) follows(q Position) bool {
	if p.Seq < q.Seq || !p.Totals.Covers(q.Totals) {
		return false
	}
	t := p.Totals.Sub(q.Totals)
	if t.Messages == 0 {
		return t.Bytes == 0
	}
	return t.Messages <= p.Seq-q.Seq && t.Bytes/Overhead >= t.Messages
}

// Range is the messages of a feed whose seqs lie in the inclusive interval [From, Through]. All feeds of a shard take their seqs
// from one counter, so a feed's seqs are not consecutive, and the bounds need not be seqs of the feed's messages. Before and
// After are the feed's totals on either side of the range. The totals give the size of the range, and show whether two ranges are
// adjacent, with no message in between.
//
// For example, if a feed has only the seqs 3, 7 and 9, then the ranges 3..3 and 7..9 are adjacent, because the first range's
// After equals the second range's Before.
type Range struct {
	From    uint64
	Through uint64
	Before  Totals
	After   Totals
}

// Range.begin and Range.end return the positions on either side of the range. r.From must not be zero.
func (r *Range) begin() Position { return Position{Seq: r.From - 1, Totals: r.Before} }
func (r *Range) end() Position   { return Position{Seq: r.Through, Totals: r.After} }

// between returns the range from begin to the later position end.
func between(begin, end Position) Range {
	return Range{From: begin.Seq + 1, Through: end.Seq, Before: begin.Totals, After: end.Totals}
}

// intersect returns the common part of two ranges that overlap.
func (r Range) intersect(other Range) Range {
	if other.From > r.From {
		r.From = other.From
		r.Before = other.Before
	}
	if other.Through < r.Through {
		r.Through = other.Through
		r.After = other.After
	}
	return r
}

// Totals returns the number and size of the messages in the range.
func (r Range) Totals() Totals { return r.After.Sub(r.Before) }

// AppendRange appends x to ranges. If no message lies between the last range and x, the two are merged.
func AppendRange(ranges []Range, x Range) []Range {
	if n := len(ranges); n > 0 && ranges[n-1].After == x.Before {
		ranges[n-1].Through = x.Through
		ranges[n-1].After = x.After
		return ranges
	}
	return append(ranges, x)
}

// cover returns the smallest range that contains both r and other. A zero Range is ignored.
func (r Range) cover(other Range) Range {
	if other == (Range{}) {
		return r
	}
	if r == (Range{}) || other.From < r.From {
		r.From = other.From
		r.Before = other.Before
	}
	if other.Through > r.Through {
		r.Through = other.Through
		r.After = other.After
	}
	return r
}
