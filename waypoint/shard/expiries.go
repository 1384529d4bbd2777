package shard

import (
	"cmp"
	"slices"
)

// Expiries. A message whose time to live has passed is given up when it is the oldest that was not handed out. Which one that is,
// and when it expires, only the leader can say: it looks, and says when to look again. What is kept here is when that is, so
// that it costs nothing where nothing expires: a cursor is
//   - in the heap: to be looked at when its time has come,
//   - idle, with its topic: the next message that expires puts it in the heap, at the next look, not in Apply,
//   - neither: a message that never expires is in front, and has to go first.
//
// Whatever moves a cursor's front has it looked at again, at most once in lookEvery. A look that comes late lets nothing out:
// dispatch looks at each message that it hands out.
//
// As with ages, all of this is the leader's own, and nothing that Apply does depends on it.

// lookEvery is how long after a look the next one comes at the earliest, where it is not known that a message has expired, in
// milliseconds.
const lookEvery = 1000

// Never is a time that does not come, in elapsed milliseconds.
const Never = int64(1<<63 - 1)

// NextExpiryCheck is the earliest time at which a message may have expired, in elapsed milliseconds; false if there is none that could.
func (m *Machine) NextExpiryCheck() (int64, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unidle()
	if c := m.expiries.top(); c != nil {
		return int64(c.heapKey[byExpiry]), true
	}
	return 0, false
}

// DueExpiryChecks lists the subscriptions to be looked at for expired messages at now, at most so many: those whose time came first. Those at the
// same place are side by side. Each is listed until Looked is called.
func (m *Machine) DueExpiryChecks(now int64, limit int) []uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unidle()
	var due []*cursor
	for len(due) < limit {
		c := m.expiries.top()
		if c == nil || c.heapKey[byExpiry] > uint64(max(now, 0)) {
			break
		}
		m.expiries.remove(c)
		due = append(due, c)
	}
	for _, c := range due {
		m.expiries.set(c, c.heapKey[byExpiry])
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

// ExpiryChecked says that a subscription was looked at, and when the message in front expires: Never if it does not, 0 if there is none.
func (m *Machine) ExpiryChecked(sub uint64, now, next int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := m.cursors[sub]
	if c == nil {
		return
	}
	c.looked = now
	switch next {
	case Never:
		m.lookNever(c)
	default:
		m.lookLater(c, next)
	}
}

// FrontMoved says that a subscription's oldest message that is not handed out is another one: by a delivery, or by what came
// back.
func (m *Machine) FrontMoved(sub uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if c := m.cursors[sub]; c != nil {
		m.frontMoved(c)
	}
}

func (m *Machine) lookAgain() {
	for _, c := range m.cursors {
		c.looked = -lookEvery
		m.frontMoved(c)
	}
}

// frontMoved has c looked at again, if anything of its backlog may expire.
func (m *Machine) frontMoved(c *cursor) {
	if c.floor.Seq >= c.topic.expiring {
		m.lookLater(c, 0)
		return
	}
	at := c.looked + lookEvery
	if c.heapIndex[byExpiry] == 0 || at < int64(c.heapKey[byExpiry]) {
		m.lookLater(c, max(at, 1))
	}
}

// lookLater has c looked at then; 0: when a message has come that expires.
func (m *Machine) lookLater(c *cursor, at int64) {
	if at == 0 && c.idle != 0 && c.suspension.cause == 0 {
		return
	}
	m.lookNever(c)
	if at == 0 && c.suspension.cause != 0 {
		return // it holds nothing that comes
	}
	if at == 0 {
		c.topic.idle = append(c.topic.idle, c)
		c.idle = len(c.topic.idle)
		return
	}
	m.expiries.set(c, uint64(at))
}

// lookNever has c looked at when its front has moved.
func (m *Machine) lookNever(c *cursor) {
	m.expiries.remove(c)
	if c.idle == 0 {
		return
	}
	list := c.topic.idle
	last := list[len(list)-1]
	list[c.idle-1], last.idle = last, c.idle
	list[len(list)-1] = nil
	c.topic.idle, c.idle = list[:len(list)-1], 0
}

// rouse notes a message that expires. It looks at no cursor.
func (m *Machine) rouse(t *topic, expires int64) {
	t.expiring = t.head.Seq
	switch {
	case len(t.idle) == 0:
	case t.rousedBy == 0:
		t.rousedBy = expires
		m.roused = append(m.roused, t)
	default:
		t.rousedBy = min(t.rousedBy, expires)
	}
}

// unidle puts the cursors of topics that were roused into the heap.
func (m *Machine) unidle() {
	for i, t := range m.roused {
		m.roused[i] = nil
		for j, c := range t.idle {
			t.idle[j] = nil
			c.idle = 0
			m.expiries.set(c, uint64(max(t.rousedBy, c.looked+lookEvery, 1)))
		}
		t.idle = t.idle[:0]
		t.rousedBy = 0
	}
	m.roused = m.roused[:0]
}
