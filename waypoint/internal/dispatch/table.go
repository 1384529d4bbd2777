package dispatch

import (
	"sort"

	"github.com/tidwall/btree"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// table holds a cursor's entries by seq, and the position of the scan (the cursor's pass through the backlog). Each entry is in
// one of three containers, depending on the entry's state and on whether the scan has passed the entry.
type table struct {
	// table.next is the position after which the scan continues. The position is always the end of a message or of a dropped
	// range, where the running totals of messages and bytes (next.Totals) are known exactly.
	next shard.Position

	// table.out holds the entries up to table.next that are out, which means in any state but Waiting. It is a map for speed,
	// because every message that is sent passes through it.
	out     map[uint64]*Entry
	waiting btree.Map[uint64, *Entry] // the Waiting entries up to table.next
	ahead   btree.Map[uint64, *Entry] // the entries after table.next, in any state
}

func (t *table) len() int { return t.scanned() + t.ahead.Len() }

// scanned returns the number of entries up to t.next.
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

// insert adds e to t.out, t.waiting or t.ahead, according to e.Seq and e.State. e must not be in the table yet.
func (t *table) insert(e *Entry) {
	e.isAhead = e.Seq > t.next.Seq
	switch {
	case e.isAhead:
		t.ahead.Set(e.Seq, e)
	case e.State == Waiting:
		t.waiting.Load(e.Seq, e) // Load is the tree's Set, optimized for ascending keys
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

// setState changes the state of e, and moves e to the matching container. e may also be a new entry that is not in the table yet,
// provided that its current state is Waiting. setState then adds e to the table.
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

// moveNext moves the scan's position forward or back. The entries between the old and the new position move out of or into
// t.ahead.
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
	var span uint64 // how many seqs there are to look up in t.out
	for _, r := range ranges {
		found = appendWithin(found, &t.waiting, r)
		found = appendWithin(found, &t.ahead, r)
		if r.From <= t.next.Seq {
			span += min(r.Through, t.next.Seq) - r.From + 1
		}
	}
	// The map t.out has no range query, so either look up each seq or iterate over the whole map, whichever is shorter. With
	// 1,000 entries in the map, a range of 3 seqs takes 3 lookups, whereas a range of a million seqs takes a single pass over the
	// 1,000 entries.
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
