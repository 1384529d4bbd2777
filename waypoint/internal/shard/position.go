package shard

// Size returns the totals of one message with the given length in bytes, including its tail.
func Size(bytes int) Totals { return Totals{Messages: 1, Bytes: MessageBytes(bytes)} }

// freeAddressBytes is the length of an address that Overhead pays for.
const freeAddressBytes = 64

// WithAddress adds the cost of the address that a message's record holds to the message's size. Only the topic of a
// pattern stores addresses; for the others, pass "".
func (t Totals) WithAddress(stored string) Totals {
	t.Bytes += uint64(max(len(stored)-freeAddressBytes, 0))
	return t
}

// Position is the point in a topic just after Seq, with the topic's totals up to and including Seq.
type Position struct {
	Seq    uint64
	Totals Totals
}

// follows reports whether p can be a position at or after q in the same topic. Each message between them needs its own
// seq and counts at least Overhead bytes.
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

// Range is the messages of a topic with seqs from From through Through, inclusive. The bounds need not be seqs of the
// topic's messages. Before and After are the topic's totals on either side of the range. They give the size of the
// range, and show whether two ranges are adjacent, with no message between them.
type Range struct {
	From    uint64
	Through uint64
	Before  Totals
	After   Totals
}

// begin and end return the positions on either side of the range. From must not be zero.
func (r *Range) begin() Position { return Position{Seq: r.From - 1, Totals: r.Before} }
func (r *Range) end() Position   { return Position{Seq: r.Through, Totals: r.After} }

// between returns the range from one position to a later one.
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

// AppendRange appends x to ranges, merging it with the last range if no message lies between them.
func AppendRange(ranges []Range, x Range) []Range {
	if n := len(ranges); n > 0 && ranges[n-1].After == x.Before {
		ranges[n-1].Through = x.Through
		ranges[n-1].After = x.After
		return ranges
	}
	return append(ranges, x)
}

// cover returns the smallest range that contains two others. It ignores one that is the zero Range.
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
