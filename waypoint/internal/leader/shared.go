package leader

import (
	"container/heap"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// shared is what a reign knows of a cursor for whose messages several links compete, beyond what it knows of any: who they are, and whose
// turn it is.
//
// Each item in flight belongs to one of them (item.by). Whoever has the fewest that it has not settled gets the next message, and nobody gets so
// much that nothing is left for who comes later. What comes back goes out again before anything new, to whoever is next.
type shared struct {
	members map[uint32]*member // by number
	named   map[memberName]*member
	links   int    // that are there
	last    uint32 // the number given last
	given   uint64 // deliveries
	hungry  turns  // those that take a message now
	aside   []*member
	holders map[incarnation]*holder
	settled []*member // have outcomes that are committed and not answered
	telling

	refused map[uint64][]uint32 // undeliverable-here: by position, to which members
	backs   uint64              // how often a message came back, or somebody came: who found nothing that waits for it looks again
}

// incarnation is a router's process.
type incarnation struct {
	router string
	boot   uint64
}

// memberName is what a router calls a link of its own. It counts them by itself: whoever holds a message is known by it, whatever
// becomes of sessions, and nobody has to agree on who is the newest.
type memberName struct {
	incarnation
	gen uint64
}

// member is a link, beyond its session.
type member struct {
	memberName
	number uint32
	holder *holder
	link   *link // nil: its session is lost, or it is gone, and not all that it had is settled
	has    int   // items that belong to it
	out    int   // of these, those that have no outcome
	turn   uint64
	place  int // in hungry, from 1 on; 0: not in
	done   []rpc.DeliveryID

	aside  bool   // takes none of what waits, and there is nothing else
	looked uint64 // shared.backs, when nothing that waits was for it
}

func newShared() *shared {
	return &shared{members: map[uint32]*member{}, named: map[memberName]*member{}, holders: map[incarnation]*holder{}, refused: map[uint64][]uint32{}}
}

// turns is a heap of members: who drains comes first, since it waits for an answer, then who has least, then who has waited longest.
type turns []*member

func (q turns) Len() int { return len(q) }
func (q turns) Less(i, j int) bool {
	a, b := q[i], q[j]
	switch {
	case a.link.drain != b.link.drain:
		return a.link.drain
	case a.out != b.out:
		return a.out < b.out
	}
	return a.turn < b.turn
}
func (q turns) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].place, q[j].place = i+1, j+1
}
func (q *turns) Push(x any) {
	m := x.(*member)
	*q = append(*q, m)
	m.place = len(*q)
}
func (q *turns) Pop() any {
	n := len(*q) - 1
	m := (*q)[n]
	(*q)[n] = nil
	*q = (*q)[:n]
	m.place = 0
	return m
}

// member finds a link's, or makes it.
func (h *shared) member(name memberName, of *holder) *member {
	m := h.named[name]
	if m == nil {
		h.last++
		m = &member{memberName: name, number: h.last, holder: of}
		h.members[m.number], h.named[name] = m, m
		of.members++
	}
	return m
}

// rank puts a member where it belongs among those that take a message now. It is called whenever something changes that decides on that.
func (h *shared) rank(m *member) {
	k := m.link
	takes := k != nil && k.state == attached && k.sent < k.limit && !k.stalled && !m.aside
	switch {
	case takes && m.place == 0:
		heap.Push(&h.hungry, m)
	case takes:
		heap.Fix(&h.hungry, m.place-1)
	case m.place > 0:
		heap.Remove(&h.hungry, m.place-1)
	}
}

// first is whose turn it is, nil if nobody takes anything.
func (h *shared) first() *link {
	if len(h.hungry) == 0 {
		return nil
	}
	return h.hungry[0].link
}

// hoards says that a member has enough while so many more may be in flight: who comes next finds a quarter of what it has at least.
func (m *member) hoards(free int) bool { return m.out >= 3*free }

// take gives an item to a member.
func (h *shared) take(it *item, m *member) {
	it.by = m.number
	m.has++
	m.out++
	h.given++
	m.turn = h.given
	h.rank(m)
}

// outcome: a member has settled an item, and that is to be committed.
func (h *shared) outcome(it *item) {
	if m := h.members[it.by]; m != nil {
		m.out--
		h.rank(m)
	}
}

// let takes an item from its member: it is settled, or goes to another one.
func (h *shared) let(it *item) {
	m := h.members[it.by]
	if m == nil {
		return
	}
	if it.stage == sent {
		m.out--
	}
	it.by = 0
	m.has--
	h.rank(m)
	h.forget(m)
}

// forget drops a member that is gone, when nothing belongs to it any more.
func (h *shared) forget(m *member) {
	if m.link == nil && m.has == 0 {
		delete(h.members, m.number)
		delete(h.named, m.memberName)
		m.holder.members--
	}
}

// refuse notes that a message is not to go to a member again, and says whether there is nobody else: then it waits for another link.
func (h *shared) refuse(seq uint64, m *member) (nobody bool) {
	if !slices.Contains(h.refused[seq], m.number) {
		by := slices.DeleteFunc(h.refused[seq], func(number uint32) bool { return h.members[number] == nil })
		h.refused[seq] = append(by, m.number)
	}
	for number, other := range h.members {
		if other.link != nil && !slices.Contains(h.refused[seq], number) {
			return false
		}
	}
	return true
}

// waitingFor is the first message that goes out again and may go to a member.
func (h *shared) waitingFor(f *flight, m *member) *item {
	if len(h.refused) == 0 {
		return f.firstWaiting()
	}
	if m.looked == h.backs {
		return nil
	}
	it := f.firstWaitingThat(func(it *item) bool { return !slices.Contains(h.refused[it.seq], m.number) })
	if it == nil {
		m.looked = h.backs
	}
	return it
}

// setAside takes a member out of the row until gather.
func (h *shared) setAside(m *member) {
	m.aside = true
	h.aside = append(h.aside, m)
	h.rank(m)
}

func (h *shared) gather() {
	for i, m := range h.aside {
		m.aside = false
		h.rank(m)
		h.aside[i] = nil
	}
	h.aside = h.aside[:0]
}

// returned takes an item back from its member, to go out again, and says whether it has to wait for another link: it is undeliverable
// to all that are there.
func (h *shared) returned(it *item, undeliverable bool) (park bool) {
	if m := h.members[it.by]; undeliverable && m != nil {
		park = h.refuse(it.seq, m)
	}
	h.let(it)
	h.backs++
	return park
}

// add takes in what a member's router has named, and was handed out before this reign.
func (h *shared) add(c *cursor, it item, m *member) {
	if it.stage == parked && !h.refuse(it.seq, m) {
		it.stage = waiting
	}
	c.flight.add(it)
	h.backs++
	if it.stage == sent {
		h.take(c.flight.find(it.seq), m)
	}
}

// tellAll tells all links the same.
func (h *shared) tellAll(s *pb.SubscriptionStatus) {
	for _, m := range h.members {
		if k := m.link; k != nil && k.state == attached {
			k.s.say(&pb.StatusUpdate{Sub: k.sub, Gen: k.gen, Status: s})
		}
	}
}

// ranks is to be called when a link's state, credit or window changes.
func (k *link) ranks() {
	if k.member != nil {
		k.c.shared.rank(k.member)
	}
}

// release forgets whose an item was that is settled for good.
func (c *cursor) release(it *item) {
	if c.shared != nil {
		c.shared.let(it)
		delete(c.shared.refused, it.seq)
	}
}

// committed notes an outcome to be answered with the others of its member.
func (h *shared) committed(it *item) {
	m := h.members[it.by]
	if m == nil || m.link == nil {
		return
	}
	if len(m.done) == 0 {
		h.settled = append(h.settled, m)
	}
	m.done = append(m.done, rpc.DeliveryID{Seq: it.seq, Attempts: it.count})
}

// answer tells the links which of their outcomes are committed.
func (h *shared) answer() {
	for i, m := range h.settled {
		if k := m.link; k != nil {
			k.s.sayCommitted(&rpc.OutcomeAck{Sub: k.sub, Gen: k.gen, Items: m.done})
		}
		m.done = nil
		h.settled[i] = nil
	}
	h.settled = h.settled[:0]
}
