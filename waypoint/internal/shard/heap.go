package shard

// heapOrder identifies one of the heaps in which the shard keeps its cursors (the states of its subscriptions). The heaps find
// the cursors that have reached a limit or a deadline without visiting the other cursors. Each feed (a log of messages that
// cursors share) has the first four heaps, and the ExpiryTracker has the last two. The comment on each constant gives the key by
// which that heap is ordered.
type heapOrder int

const (
	byMessages heapOrder = iota // the feed's running message count above which the cursor exceeds max-messages
	byBytes                     // the feed's running byte count above which the cursor exceeds max-bytes
	byMaxBytes                  // the size above which the cursor drops a message on arrival; see cursor.largestMessage
	byFloor                     // the seq up to which the cursor has acknowledged or dropped every message
	byAge                       // the earliest time at which the oldest message may exceed max-age
	byExpiry                    // the time of the next check for expired messages
	numHeapOrders
)

// cursorHeap is a min-heap of cursors. Each cursor stores its own index, so updating or removing a cursor takes O(log n).
type cursorHeap struct {
	order heapOrder
	list  []*cursor
}

// set inserts c with the given key, or updates c's key.
func (h *cursorHeap) set(c *cursor, key uint64) {
	i := c.heapIndex[h.order] - 1
	if i < 0 {
		c.heapKey[h.order] = key
		h.list = append(h.list, c)
		h.up(len(h.list) - 1)
		return
	}
	old := c.heapKey[h.order]
	c.heapKey[h.order] = key
	switch {
	case key < old:
		h.up(i)
	case key > old:
		h.down(i)
	}
}

// remove removes c from the heap, if present.
func (h *cursorHeap) remove(c *cursor) {
	i := c.heapIndex[h.order] - 1
	if i < 0 {
		return
	}
	c.heapIndex[h.order] = 0
	last := len(h.list) - 1
	moved := h.list[last]
	h.list[last] = nil
	h.list = h.list[:last]
	if i == last {
		return
	}
	// The last cursor fills the slot. That cursor may come from another subtree, and may have to move in either direction.
	h.put(i, moved)
	h.down(i)
	h.up(moved.heapIndex[h.order] - 1)
}

// top returns the cursor with the lowest key, or nil.
func (h *cursorHeap) top() *cursor {
	if len(h.list) == 0 {
		return nil
	}
	return h.list[0]
}

// below calls fn for each cursor whose key is less than limit, in no particular order. The cost is proportional to the number of
// matches.
func (h *cursorHeap) below(limit uint64, fn func(*cursor)) { h.belowFrom(0, limit, fn) }

func (h *cursorHeap) belowFrom(i int, limit uint64, fn func(*cursor)) {
	if i >= len(h.list) || h.list[i].heapKey[h.order] >= limit {
		return
	}
	fn(h.list[i])
	h.belowFrom(2*i+1, limit, fn)
	h.belowFrom(2*i+2, limit, fn)
}

func (h *cursorHeap) put(i int, c *cursor) {
	h.list[i] = c
	c.heapIndex[h.order] = i + 1
}

func (h *cursorHeap) up(i int) {
	c := h.list[i]
	for i > 0 {
		parent := (i - 1) / 2
		if h.list[parent].heapKey[h.order] <= c.heapKey[h.order] {
			break
		}
		h.put(i, h.list[parent])
		i = parent
	}
	h.put(i, c)
}

func (h *cursorHeap) down(i int) {
	c := h.list[i]
	for {
		child := 2*i + 1
		if child >= len(h.list) {
			break
		}
		if child+1 < len(h.list) && h.list[child+1].heapKey[h.order] < h.list[child].heapKey[h.order] {
			child++
		}
		if c.heapKey[h.order] <= h.list[child].heapKey[h.order] {
			break
		}
		h.put(i, h.list[child])
		i = child
	}
	h.put(i, c)
}
