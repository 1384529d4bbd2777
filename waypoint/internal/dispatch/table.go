package dispatch

import (
	"sort"

	"github.com/tidwall/btree"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// table finds a cursor's entries by seq.
type table struct {
	// next is where the scan continues. next is always the end of a message or of a dropped range, so next.Totals is exact.
	next shard.Position

	out     map[uint64]*Entry         // the entries up to next that are out; a map for speed, because every message passes through
	waiting btree.Map[uint64, *Entry] // the entries up to next that are Waiting
	ahead   btree.Map[uint64, *Entry] // the entries after next, in any state
}

func (t *table) len() int { return t.scanned() + t.ahead.Len() }

// scanned returns the number of entries up to next.
func (t *table) scanned() int { return len(t.out) + t.waiting.Len() }

// find returns the entry of a message, or nil.
func (t *table) find(seq uint64) *Entry {
	if seq > t.next.Seq {
		e, _ := t.ahead.Get(seq)
		return e
	}
	if e := t.out[seq]; e != nil {
		return e
	}
	e, _ := t.waiting.Get(seq)
	return e
}

// insert adds e to out, waiting or ahead, according to e.Seq and e.State. e must not be in the table yet.
func (t *table) insert(e *Entry) {
	e.isAhead = e.Seq > t.next.Seq
	switch {
	case e.isAhead:
		t.ahead.Set(e.Seq, e)
	case e.State == Waiting:
		t.waiting.Load(e.Seq, e) // like Set, but faster in ascending order
	case t.out == nil:
		t.out = map[uint64]*Entry{e.Seq: e}
	default:
		t.out[e.Seq] = e
	}
}

// delete removes an entry, if present.
func (t *table) delete(e *Entry) {
	switch {
	case e.isAhead:
		t.ahead.Delete(e.Seq)
	case e.State == Waiting:
		t.waiting.Delete(e.Seq)
	default:
		delete(t.out, e.Seq)
	}
}

// setState changes the state of e, and moves e to the matching container. A new entry is thereby added to the table.
func (t *table) setState(e *Entry, state State) {
	// All states except Waiting share a container, so a change between such states moves nothing.
	staysOut := e.State != Waiting && state != Waiting
	if staysOut {
		e.State = state
		return
	}
	t.delete(e)
	e.State = state
	t.insert(e)
}

// moveNext moves next in either direction, and moves the entries in between into or out of ahead.
func (t *table) moveNext(to shard.Position) {
	var crossed []*Entry
	if to.Seq < t.next.Seq {
		crossed = t.within([]shard.Range{{From: to.Seq + 1, Through: t.next.Seq}})
	} else if t.ahead.Len() > 0 {
		crossed = appendWithin(nil, &t.ahead, shard.Range{Through: to.Seq})
	}
	t.next = to
	for _, e := range crossed {
		t.delete(e)
		t.insert(e)
	}
}

// within returns the entries in ranges, which must be sorted and disjoint. The result is in no particular order.
func (t *table) within(ranges []shard.Range) (found []*Entry) {
	var span uint64 // how many seqs there are to look up in out
	for _, r := range ranges {
		found = appendWithin(found, &t.waiting, r)
		found = appendWithin(found, &t.ahead, r)
		if r.From <= t.next.Seq {
			span += min(r.Through, t.next.Seq) - r.From + 1
		}
	}
	// out is unordered, so choose the shorter loop. With 1,000 entries in out, a range of 3 seqs takes 3 lookups, whereas a range
	// of a million seqs takes a single pass over the 1,000 entries.
	if span > uint64(len(t.out)) {
		for seq, e := range t.out {
			i := sort.Search(len(ranges), func(i int) bool { return ranges[i].Through >= seq })
			if i < len(ranges) && ranges[i].From <= seq {
				found = append(found, e)
			}
		}
		return found
	}
	for _, r := range ranges {
		for seq := r.From; seq <= min(r.Through, t.next.Seq); seq++ {
			if e := t.out[seq]; e != nil {
				found = append(found, e)
			}
		}
	}
	return found
}

func appendWithin(found []*Entry, tree *btree.Map[uint64, *Entry], r shard.Range) []*Entry {
	tree.Ascend(r.From, func(seq uint64, e *Entry) bool {
		if seq <= r.Through {
			found = append(found, e)
		}
		return seq < r.Through
	})
	return found
}
