package endpoint

import (
	"slices"
	"sync"
)

// holders lists the users for whose receivers a message waits, except for the user who sent it.
//
// The message counts once in Budget.Used. In Budget.Held it counts once for each of these users, however many receivers
// they have, and for its sender only while there are none. A stalled subscriber thus cannot use up its publisher's share.
type holders struct {
	mu    sync.Mutex
	all   []holder
	first [1]holder // backs all
}

type holder struct {
	budget *Budget
	holds  int
}

// footprint is the memory that m keeps from being reused.
func (m *Message) footprint() int64 {
	if m.chunk != nil {
		return int64(len(m.chunk.b)) + m.extra
	}
	return m.charge + m.extra
}

// isFromOtherUser reports whether b belongs to a user who did not send m. m may be nil.
func (b *Budget) isFromOtherUser(m *Message) bool {
	return b != nil && b.user != "" && m != nil && m.budget != nil && m.budget != b
}

// MayHold reports whether the user has room for m, or is charged for it already.
func (b *Budget) MayHold(m *Message) bool {
	if !b.isFromOtherUser(m) || !b.Exhausted() {
		return true
	}
	m.holders.mu.Lock()
	defer m.holders.mu.Unlock()
	return m.holders.index(b) >= 0
}

// ChargeExtra counts n more bytes as a part of m until it is freed, such as an edited copy of its annotations.
func (m *Message) ChargeExtra(n int64) {
	h := &m.holders
	h.mu.Lock()
	defer h.mu.Unlock()
	m.extra += n
	m.budget.use(n)
	if len(h.all) == 0 {
		m.budget.addHeld(n)
	}
	for _, x := range h.all {
		x.budget.addHeld(n)
	}
}

// Hold charges m to the user instead of its sender, until a matching Unhold. The caller must keep a reference to m for
// as long. [Sender.Send] does this for the deliveries that it queues.
func (b *Budget) Hold(m *Message) {
	if !b.isFromOtherUser(m) {
		return
	}
	h := &m.holders
	h.mu.Lock()
	defer h.mu.Unlock()
	if i := h.index(b); i >= 0 {
		h.all[i].holds++
		return
	}
	if len(h.all) == 0 {
		h.all = h.first[:0]
		m.budget.addHeld(-m.footprint())
	}
	h.all = append(h.all, holder{budget: b, holds: 1})
	b.addHeld(m.footprint())
}

// Unhold undoes one Hold.
func (b *Budget) Unhold(m *Message) {
	if !b.isFromOtherUser(m) {
		return
	}
	h := &m.holders
	h.mu.Lock()
	defer h.mu.Unlock()
	i := h.index(b)
	h.all[i].holds--
	if h.all[i].holds > 0 {
		return
	}
	h.all = slices.Delete(h.all, i, i+1)
	b.addHeld(-m.footprint())
	if len(h.all) == 0 {
		m.budget.addHeld(m.footprint())
	}
}

func (h *holders) index(b *Budget) int {
	return slices.IndexFunc(h.all, func(x holder) bool { return x.budget == b })
}
