package pb

import "cmp"

// Add adds the drops of part to g. It leaves g.Cause and g.TotalsOnly unchanged.
func (g *DropGroup) Add(part *DropGroup) {
	g.First = earliest(g.First, part.First)
	g.Last = max(g.Last, part.Last)
	g.From = earliest(g.From, part.From)
	g.Through = max(g.Through, part.Through)
	g.ReplayFrom = earliest(g.ReplayFrom, part.ReplayFrom)
	g.Messages += part.Messages
	g.Bytes += part.Bytes
	g.Recoverable += part.Recoverable
	g.RecoverableBytes += part.RecoverableBytes
	g.Redelivered += part.Redelivered
	g.Moved += part.Moved
	g.UpperBound = g.UpperBound || part.UpperBound
}

// earliest returns the lower of two times or seqs, of which 0 means "none".
func earliest[T int64 | uint64](a, b T) T { return min(cmp.Or(a, b), cmp.Or(b, a)) }
