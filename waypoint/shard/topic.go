package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// topic is what is kept in memory of a topic.
type topic struct {
	id         uint64
	view       View
	head       Position
	trimmed    Position
	holes      spans     // beyond tail, all with cause zero
	tails      partsList // messages that are on disk and go on in parts
	cursors    []*cursor // by sub
	firstStart uint64    // the seq after which the first of them began
	heaps      [byAge]cursorHeap

	producers map[model.Digest]*producer // who name their messages; nil: nobody has

	// Cursors that had no backlog when their age was last looked at; and when the first message since came, if one did.
	parked     []*cursor
	awakeSince int64
	awake      bool

	// Cursors that have no message to expire, as far as is known; and when the first one expires that has come since, if one has.
	idle         []*cursor
	firstExpiry  int64  // 0: none
	lastExpiring uint64 // no message beyond it expires

	trimmedDirty bool
	holesBefore  spans // as they are stored, while touched
	holesDirty   bool
}

func newTopic(id uint64, view View, begin Position) *topic {
	t := &topic{id: id, view: view, head: begin, trimmed: begin}
	for o := range t.heaps {
		t.heaps[o].order = heapOrder(o)
	}
	return t
}

func (t *topic) addCursor(c *cursor) {
	if len(t.cursors) == 0 || c.start.Seq < t.firstStart {
		t.firstStart = c.start.Seq
	}
	i, _ := t.find(c.sub)
	t.cursors = slices.Insert(t.cursors, i, c)
	t.updateHeaps(c)
}

func (t *topic) removeCursor(c *cursor) {
	if i, ok := t.find(c.sub); ok {
		t.cursors = slices.Delete(t.cursors, i, i+1)
	}
	if c.start.Seq == t.firstStart {
		t.updateFirstStart()
	}
	for o := range t.heaps {
		t.heaps[o].remove(c)
	}
}

// updateFirstStart finds since anew, when one is gone that began there.
func (t *topic) updateFirstStart() {
	first := ^uint64(0)
	for _, c := range t.cursors {
		if first = min(first, c.start.Seq); first == t.firstStart {
			return
		}
	}
	t.firstStart = first
}

func (t *topic) find(sub uint64) (int, bool) {
	return slices.BinarySearchFunc(t.cursors, sub, func(c *cursor, sub uint64) int { return cmp.Compare(c.sub, sub) })
}

// updateHeaps puts c where it belongs in the heaps, after it moved or its limits changed.
func (t *topic) updateHeaps(c *cursor) {
	if c.needsNothing() {
		t.heaps[byFloor].remove(c)
	} else {
		t.heaps[byFloor].set(c, c.floor.Seq)
	}
	t.setThreshold(c, byMessages, c.limits.MaxMessages, c.settledTotals.Messages)
	t.setThreshold(c, byBytes, c.limits.MaxBytes, c.settledTotals.Bytes)
}

// threshold: a cursor that is done with done of the topic's total is over its limit when the total is above done + limit.
func (t *topic) setThreshold(c *cursor, o heapOrder, limit, done uint64) {
	if limit == 0 || c.suspension.cause != 0 {
		t.heaps[o].remove(c)
		return
	}
	at := done + limit
	if at < done {
		at = ^uint64(0)
	}
	t.heaps[o].set(c, at)
}

// floor is the lowest floor of the topic's cursors that need anything. Apply may use its Seq alone: which of several cursors is at the
// heap's top depends on what was done to it.
func (t *topic) floor() Position {
	if c := t.heaps[byFloor].top(); c != nil {
		return c.floor
	}
	return t.head
}

// stored is what is on disk.
func (t *topic) stored() Totals { return t.head.Totals.Sub(t.trimmed.Totals).Sub(t.holes.totals()) }

// touchHoles remembers the holes as they are stored, before the first change by a command.
func (t *topic) touchHoles() {
	if !t.holesDirty {
		t.holesDirty = true
		t.holesBefore = append(t.holesBefore[:0], t.holes...)
	}
}
