package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// feed is the in-memory state of the stored messages of one View.
type feed struct {
	id         uint64
	view       View
	pattern    bool // the view may cover several addresses, so each new record has its own
	head       Position
	trimmed    Position
	holes      spans     // deleted ranges after trimmed
	tails      partsList // of the stored messages that have one
	cursors    []*cursor // sorted by subscription ID
	dropping   []*cursor // those that have a drop log, in no particular order
	firstStart uint64    // the lowest start seq of the cursors
	heaps      [byAge]cursorHeap

	// See copies.go.
	copies        spans  // the redelivered copies, whether or not they are deleted
	brokenThrough uint64 // the last seq of a hole, apart from deleted copies; 0 if there is none

	prependedAt Position // the head at the last Prepend, after which Restore cannot derive it from the last message

	fork       *fork    // nil unless one of its cursors is being rebound
	earlierEnd Position // no message of an earlier view, and no copy of one, is after it

	keys *keySet // for deduplication; never nil

	// For ExpiryTracker.
	parked       [numExpiryRules]parkedCursors
	lastExpiring uint64 // no message after this seq expires

	change feedChange
	dirty  bool // in applyContext.topics
}

func newFeed(id uint64, view View, begin Position) *feed {
	t := &feed{id: id, head: begin, trimmed: begin, keys: &keySet{id: id, feeds: 1}}
	t.setView(view)
	for o := range t.heaps {
		t.heaps[o].order = heapOrder(o)
	}
	for rule := range numExpiryRules {
		t.parked[rule].rule = rule
	}
	return t
}

// setView sets the view of a topic that is not in the Machine's indexes.
func (t *feed) setView(view View) {
	t.view = view
	t.pattern = view.Sub != 0 || model.IsPattern(view.Address)
}

func (t *feed) addCursor(c *cursor) {
	if len(t.cursors) == 0 || c.start.Seq < t.firstStart {
		t.firstStart = c.start.Seq
	}
	i, _ := t.find(c.sub)
	t.cursors = slices.Insert(t.cursors, i, c)
	t.updateHeaps(c)
}

func (t *feed) removeCursor(c *cursor) {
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

// updateFirstStart recomputes firstStart after a cursor that started there was removed.
func (t *feed) updateFirstStart() {
	first := ^uint64(0)
	for _, c := range t.cursors {
		if first = min(first, c.start.Seq); first == t.firstStart {
			// Another cursor starts at the same seq, and none starts earlier.
			return
		}
	}
	t.firstStart = first
}

func (t *feed) find(sub uint64) (int, bool) {
	return slices.BinarySearchFunc(t.cursors, sub, func(c *cursor, sub uint64) int { return cmp.Compare(c.sub, sub) })
}

// updateHeaps repositions c in the topic's heaps after its progress or limits have changed.
func (t *feed) updateHeaps(c *cursor) {
	if c.needsNothing() {
		// Its floor does not advance while it is suspended, and must not hold back trimming.
		t.heaps[byFloor].remove(c)
	} else {
		t.heaps[byFloor].set(c, c.floor.Seq)
	}
	t.setThreshold(c, byMessages, c.limits.MaxMessages, c.settledTotals.Messages)
	t.setThreshold(c, byBytes, c.sizeLimits().MaxBytes, c.settledTotals.Bytes)
	if size := c.largestMessage(); size != 0 {
		t.heaps[byMaxBytes].set(c, size)
	} else {
		t.heaps[byMaxBytes].remove(c)
	}
}

// setThreshold keys c by the topic total above which it exceeds a limit: its settled total plus the limit.
func (t *feed) setThreshold(c *cursor, o heapOrder, limit, settled uint64) {
	if limit == 0 || c.suspension.cause != 0 {
		// No publish can push the cursor over this limit.
		t.heaps[o].remove(c)
		return
	}
	at := settled + limit
	if at < settled {
		// The sum has overflowed, so the limit can never be reached.
		at = ^uint64(0)
	}
	t.heaps[o].set(c, at)
}

// floor returns the lowest floor of the cursors that need messages. Apply may use only its Seq, because replicas may
// break ties in the heap differently.
func (t *feed) floor() Position {
	if c := t.heaps[byFloor].top(); c != nil {
		return c.floor
	}
	return t.head
}

// stored returns the totals of the messages on disk.
func (t *feed) stored() Totals { return t.head.Totals.Sub(t.trimmed.Totals).Sub(t.holes.totals) }
