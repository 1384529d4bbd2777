package shard

import (
	"cmp"
	"slices"
)

// ExpiryTracker schedules the leader's checks for expired messages, so that cursors without any cost nothing.
//
// An expired message is dropped once it is at the front of a backlog: the oldest message that is not in flight. Only
// the leader knows which message that is, so it checks the front and reports when to check again. A cursor is in one
// of three states:
//
//   - In the heap, ordered by the time of its next check.
//   - Idle with its topic, because nothing in its backlog can expire. The topic's next expiring message marks the topic,
//     and the next call to Next or Due moves its cursors to the heap. Apply therefore does no work per cursor.
//   - Unscheduled, because the message at its front never expires.
//
// Any change of the front schedules a check, at most once per minCheckInterval. A late check is harmless, because the
// leader also checks each message that it delivers.
//
// Like AgeTracker, it is derived from the replicated state and never affects the outcome of Apply.
type ExpiryTracker struct {
	m     *Machine
	heap  cursorHeap
	awake []*topic // topics that have received an expiring message since their cursors became idle
}

// minCheckInterval is the minimum time in milliseconds between two checks of a cursor, unless a message is known to
// have expired.
const minCheckInterval = 1000

// Never is an elapsed time that is never reached.
const Never = int64(1<<63 - 1)

// Next returns the elapsed time of the next scheduled check, or false if there is none.
func (e *ExpiryTracker) Next() (int64, bool) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	e.wakeIdle()
	if c := e.heap.top(); c != nil {
		return int64(c.heapKey[byExpiry]), true
	}
	return 0, false
}

// Due returns up to limit subscriptions whose check is due at now, preferring the earliest. Subscriptions with the same
// topic and floor are adjacent in the result. A subscription stays due until Checked is called.
func (e *ExpiryTracker) Due(now int64, limit int) []uint64 {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	e.wakeIdle()
	var due []*cursor
	for len(due) < limit {
		c := e.heap.top()
		if c == nil || c.heapKey[byExpiry] > uint64(max(now, 0)) {
			break
		}
		e.heap.remove(c)
		due = append(due, c)
	}
	for _, c := range due {
		e.heap.set(c, c.heapKey[byExpiry])
	}
	slices.SortFunc(due, func(a, b *cursor) int {
		return cmp.Or(cmp.Compare(a.topic.id, b.topic.id), cmp.Compare(a.floor.Seq, b.floor.Seq), cmp.Compare(a.sub, b.sub))
	})
	subs := make([]uint64, len(due))
	for i, c := range due {
		subs[i] = c.sub
	}
	return subs
}

// Checked records a check of a subscription. next is when the message at the front expires: Never if it does not, or 0
// if there is no such message.
func (e *ExpiryTracker) Checked(sub uint64, now, next int64) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	c := e.m.cursors[sub]
	if c == nil {
		return
	}
	c.lastExpiryCheck = now
	if next == Never {
		e.unschedule(c)
	} else {
		e.schedule(c, next)
	}
}

// FrontMoved records that a delivery or a requeue has changed the message at the front of a subscription's backlog.
func (e *ExpiryTracker) FrontMoved(sub uint64) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	if c := e.m.cursors[sub]; c != nil {
		e.frontMoved(c)
	}
}

func (e *ExpiryTracker) recheckAll() {
	for _, c := range e.m.cursors {
		c.lastExpiryCheck = -minCheckInterval
		e.frontMoved(c)
	}
}

// frontMoved schedules a check if a message in c's backlog may expire.
func (e *ExpiryTracker) frontMoved(c *cursor) {
	if c.floor.Seq >= c.topic.lastExpiring {
		e.schedule(c, 0)
		return
	}
	at := c.lastExpiryCheck + minCheckInterval
	if c.heapIndex[byExpiry] == 0 || at < int64(c.heapKey[byExpiry]) {
		e.schedule(c, max(at, 1))
	}
}

// schedule schedules a check of c. If at is 0, c is idle until its topic receives an expiring message.
func (e *ExpiryTracker) schedule(c *cursor, at int64) {
	if at == 0 && c.idleIndex != 0 && c.suspension.cause == 0 {
		return
	}
	e.unschedule(c)
	if at == 0 && c.suspension.cause != 0 {
		return // a suspended cursor receives no new messages
	}
	if at == 0 {
		c.topic.idle = append(c.topic.idle, c)
		c.idleIndex = len(c.topic.idle)
		return
	}
	e.heap.set(c, uint64(at))
}

// unschedule cancels c's check until its front moves.
func (e *ExpiryTracker) unschedule(c *cursor) {
	e.heap.remove(c)
	if c.idleIndex == 0 {
		return
	}
	list := c.topic.idle
	last := list[len(list)-1]
	list[c.idleIndex-1], last.idleIndex = last, c.idleIndex
	list[len(list)-1] = nil
	c.topic.idle, c.idleIndex = list[:len(list)-1], 0
}

// observeExpiring records that the topic's last message expires at the given time. It takes constant time.
func (e *ExpiryTracker) observeExpiring(t *topic, expires int64) {
	t.lastExpiring = t.head.Seq
	switch {
	case len(t.idle) == 0:
	case t.firstExpiry == 0:
		t.firstExpiry = expires
		e.awake = append(e.awake, t)
	default:
		t.firstExpiry = min(t.firstExpiry, expires)
	}
}

// wakeIdle moves the idle cursors of awake topics to the heap.
func (e *ExpiryTracker) wakeIdle() {
	for i, t := range e.awake {
		e.awake[i] = nil
		for j, c := range t.idle {
			t.idle[j] = nil
			c.idleIndex = 0
			e.heap.set(c, uint64(max(t.firstExpiry, c.lastExpiryCheck+minCheckInterval, 1)))
		}
		t.idle = t.idle[:0]
		t.firstExpiry = 0
	}
	e.awake = e.awake[:0]
}
