package leader

import (
	"maps"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// oversized records, by position, the messages that a router returned because they exceed its link's max-message-size
// and that have not been dispatched since. Dispatch treats such a message like any other that is undeliverable to a
// link. Unlike the cursor's items the record outlives the link of an exclusive subscriber, so that `why` can explain.
type oversized map[uint64]sizeAndLimit

type sizeAndLimit struct{ size, limit uint64 }

// maxOversized is how many oversized messages a cursor passes over before they count against its bound on items.
const maxOversized = 10_000

// returnOversized puts back a message that its link was too small for.
func (r *reign) returnOversized(c *cursor, it *item, o *rpc.OutcomeItem) {
	again := it.again
	r.back(c, it, true)
	it.again = again // no client has seen this delivery
	if c.oversized == nil {
		c.oversized = oversized{}
		r.l.log.Warn("a message exceeds its receiver's max-message-size; it stays stored",
			"subscription", c.name, "seq", o.Seq, "bytes", o.Size, "max-message-size", o.Limit)
	}
	if len(c.oversized) >= 2*c.maxItems() {
		r.pruneOversized(c)
	}
	c.oversized[o.Seq] = sizeAndLimit{o.Size, o.Limit}
}

// pruneOversized forgets the messages that have been dropped meanwhile.
func (r *reign) pruneOversized(c *cursor) {
	maps.DeleteFunc(c.oversized, func(seq uint64, _ sizeAndLimit) bool { return r.m.IsSettled(c.sub, seq) })
}

// oversizedStall describes the messages that wait for a receiver with a higher limit, if there are any.
func (r *reign) oversizedStall(c *cursor) (rpc.Stall, bool) {
	r.pruneOversized(c)
	s := rpc.Stall{Reason: rpc.StallTooLarge, Count: uint64(len(c.oversized))}
	for seq, x := range c.oversized {
		if s.Seq == 0 || seq < s.Seq {
			s.Seq, s.Size, s.Limit = seq, x.size, x.limit
		}
	}
	return s, s.Count > 0
}
