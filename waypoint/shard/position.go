package shard

// Size is what one message of that many bytes, with all its parts, adds to its topic's totals.
func Size(bytes int) Totals { return Totals{Messages: 1, Bytes: MessageBytes(bytes)} }

// Position is a place in a topic: after the message at Seq, with the totals up to and including it.
type Position struct {
	Seq    uint64
	Totals Totals
}

// follows says whether p can be a position of a topic at or behind q: a message between them has a seq of its own, and counts
// at least Overhead bytes. At the same number of messages everything is the same.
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

// Range is the messages of a topic from From through Through, both included. Before are the topic's totals up to
// but not including From, At those up to and including Through: so the range says how many messages and bytes it
// holds, and two ranges touch if no message lies between them. From and Through need not be messages of the topic.
type Range struct {
	From    uint64
	Through uint64
	Before  Totals
	After   Totals
}

// begin and end are the positions before its first message and after its last. From is not zero.
func (r *Range) begin() Position { return Position{Seq: r.From - 1, Totals: r.Before} }
func (r *Range) end() Position   { return Position{Seq: r.Through, Totals: r.After} }

// Totals is what the range holds.
func (r Range) Totals() Totals { return r.After.Sub(r.Before) }

// SingleRange is the range of one message: at seq, with the topic's totals up to and including it, and its size in
// bytes.
func SingleRange(seq uint64, at Totals, bytes int) Range {
	return Range{From: seq, Through: seq, Before: at.Sub(Size(bytes)), After: at}
}
