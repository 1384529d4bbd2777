package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// feed is the in-memory state of a feed: the ordered log of the messages that the shard stores for one View (an address or a
// pattern, and an optional selector). Subscriptions with the same view share the feed, each with its own cursor, and the feed
// exists as long as it has a cursor. Messages are appended at the position feed.head, and all messages up to the position
// feed.trimmed have been deleted. The message records themselves are only on disk.
//
// For example, two plain subscriptions to orders.eu share one feed, and a subscription to orders.* has a second feed. A message
// to orders.eu gets a record in both feeds, with the same seq (the shard's sequence number) and one shared payload.
//
// A cursor is one subscription's state in the feed. A cursor's floor is the position up to which the cursor has acknowledged or
// dropped every message.
type feed struct {
	id      uint64
	view    View
	pattern bool // the view may cover several addresses, so each new record stores its address
	head    Position
	trimmed Position
	holes   spans // the ranges deleted from the middle of the feed, after feed.trimmed
	// The tails of the stored large messages. A tail is the part of a message that follows the payload, and is stored separately.
	tails      partsList
	cursors    []*cursor // sorted by subscription ID
	dropping   []*cursor // the cursors that have a drop log (drops.go), in no particular order
	firstStart uint64    // the lowest start seq of the cursors
	// heaps has one heap of the cursors for each heapOrder before byAge; see updateHeaps. The ExpiryTracker has the heaps for
	// byAge and byExpiry.
	heaps [byAge]cursorHeap

	// Redelivering a dropped message appends a copy of it to the feed. Seeks skip such copies; see copies.go.
	copies spans // the ranges of redelivered copies, deleted or not
	// brokenThrough limits how far a seek (rewinding a cursor to replay messages) can go back, because a replay across a hole
	// would be incomplete. It is the highest seq in feed.holes, or 0. Deleted copies do not count, because seeks skip copies
	// anyway. See noteDeleted.
	brokenThrough uint64

	// prependedAt is the head at the time of the last Prepend, which adds older messages to the front of the feed.
	// Machine.Restore normally derives the head from the last stored message, but needs this field if the feed stores only
	// prepended messages.
	prependedAt Position

	fork *fork // The copy of this feed that is being built for a cursor whose view is about to change (see rebind.go), or nil.
	// earlierEnd is the end of the messages that were stored before the view last changed (the command Rebind), including their
	// redelivered copies. It is zero if there was no Rebind.
	earlierEnd Position

	keys *keySet // the message IDs for deduplication; never nil

	// The state of the ExpiryTracker. parked lists the cursors that need no max-age or TTL check until a new message arrives.
	parked       [numExpiryRules]parkedCursors
	lastExpiring uint64 // no message after this seq expires

	change feedChange // the feed's entry in the changeList
	dirty  bool       // touchFeed has already added the feed to applyContext.feeds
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

// setView sets the view of a feed. The Machine indexes feeds by view, so the feed must not be in these indexes during the call.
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

// updateHeaps repositions c in the feed's heaps after c's progress or limits have changed. The heaps order the cursors by floor
// and by how soon they reach a size limit.
func (t *feed) updateHeaps(c *cursor) {
	if c.needsNothing() {
		// The cursor is suspended (it drops all new messages) and has no backlog. Its floor does not advance, so leave the cursor
		// out of the heap, where it would prevent the deletion of all later messages.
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

// setThreshold sets c's key in the heap o, which is byMessages or byBytes. The key is settled+limit: c exceeds limit once the
// feed's running total of messages or bytes passes that value. For example, a cursor that has settled (acknowledged or dropped)
// 700 messages exceeds max-messages 1,000 when the feed's total passes 1,700.
func (t *feed) setThreshold(c *cursor, o heapOrder, limit, settled uint64) {
	isPostponed := (o == byMessages && c.postponed == model.CauseMaxMessages) || (o == byBytes && c.postponed == model.CauseMaxBytes)
	if limit == 0 || c.suspension.cause != 0 || isPostponed {
		// The cursor has no such limit, is suspended and receives nothing, or drops later. No publish needs to find it.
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

// floor returns the lowest floor of the cursors that need messages, or the head if no cursor does. If several floors have the
// same Seq, replicas may pick different cursors from the heap. To stay deterministic, Apply may therefore use only the result's
// Seq, and not its Totals.
func (t *feed) floor() Position {
	if c := t.heaps[byFloor].top(); c != nil {
		return c.floor
	}
	return t.head
}

// stored returns the totals of the messages on disk.
func (t *feed) stored() Totals { return t.head.Totals.Sub(t.trimmed.Totals).Sub(t.holes.totals) }
