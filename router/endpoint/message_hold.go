package endpoint

import (
	"slices"
	"sync"
)

// holders decides which users are charged for a message. A holder is a user, other than the sending user, who has a receiver that
// the message is queued for.
//
// The message counts once in Budget.Used, the total of all users. In Budget.Held, the total of one user, the message counts once
// for each holder, however many receivers the holder has. It counts for the sending user only while there are no holders. A
// stalled subscriber therefore cannot use up the publisher's share of the memory.
//
// For example, if alice's message of 1 MiB is queued for three receivers of bob and one of carol, Used is 1 MiB. Held is 1 MiB
// for bob, 1 MiB for carol, and 0 for alice.
type holders struct {
	mu    sync.Mutex
	all   []holder
	first [1]holder // initial storage, so that the first holder needs no allocation
}

type holder struct {
	budget *Budget
	holds  int
}

// footprint returns the bytes of memory that m keeps in use. If m is a slice of a chunk (a read buffer), the whole chunk counts.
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

// MayHold reports whether b's user has room for m, or is already charged for m.
func (b *Budget) MayHold(m *Message) bool {
	if !b.isFromOtherUser(m) || !b.Exhausted() {
		return true
	}
	m.holders.mu.Lock()
	defer m.holders.mu.Unlock()
	return m.holders.index(b) >= 0
}

// ChargeExtra charges n more bytes as a part of m until m is freed, for example for an edited copy of the annotations.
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

// Hold charges m to b's user instead of the user who sent m, until a matching Unhold. The caller must keep a reference to m until
// then. [Sender.Send] calls Hold for the deliveries that it queues.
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
