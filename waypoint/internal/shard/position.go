package shard

// Size returns the totals of one message with the given length in bytes, including its tail.
func Size(bytes int) Totals { return Totals{Messages: 1, Bytes: MessageBytes(bytes)} }

// freeAddressBytes is the number of address bytes that Overhead already includes.
const freeAddressBytes = 64

// WithAddress returns a message's size t plus the cost of the address that is stored in the message's record. Only the feed of a
// pattern or of a rebound subscription stores addresses (see View.Recorded); for other feeds, pass "".
func (t Totals) WithAddress(stored string) Totals {
	t.Bytes += uint64(max(len(stored)-freeAddressBytes, 0))
	return t
}

// Position is the point in a feed just after Seq, with the feed's totals up to and including Seq.
type Position struct {
	Seq    uint64
	Totals Totals
}

// follows reports whether p can be a position at or after q in the same feed. Each message between q and p needs a distinct seq
// and counts at least Overhead bytes.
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

// Range is the messages of a feed with seqs from From through Through, inclusive. The bounds need not be seqs of the feed's
// messages. Before and After are the feed's totals on either side of the range. The totals give the size of the range, and show
// whether two ranges are adjacent, with no message in between.
//
// For example, if a feed has only the seqs 3, 7 and 9, then the ranges 3..3 and 7..9 are adjacent, because After of the first
// equals Before of the second.
type Range struct {
	From    uint64
	Through uint64
	Before  Totals
	After   Totals
}

// begin and end return the positions on either side of the range. From must not be zero.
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
