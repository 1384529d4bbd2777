package dispatch

import "slices"

// A group is a set of messages that go out in order, to one consumer at a time. It exists only while it has messages that
// are waiting or with a consumer, so memory does not depend on the number of group-ids.
//
// Groups choose order over progress. A failed message holds its group until it is sent again. From its second failure on
// it is a blocker, and while a blocker is out, only other failed messages follow it. Otherwise each retry of a message that
// always fails would let one prefetch overtake it, which is neither order nor progress.
type group struct {
	hash    uint64 // 0 for the group of an ordered cursor
	members int    // the entries that point to it

	waiting int    // its entries in listBehind, plus head
	head    *Entry // the first of them, if it is its turn; nil while it awaitsOutcomes

	// holders have its entries that are Sent or Settling. There are several only if a router that was taken for dead is back,
	// or the cursor has just become ordered.
	holders []groupHolder

	// undecided counts its entries that are out and may return without being sent again: those whose failure is being
	// committed, and those that are Locked. No later message may pass them.
	undecided int

	blockers  int   // how many of its Sent entries are blockers
	holdUntil int64 // when they stop holding the group

	failing      *Entry // the message that holds it, from its first failure until it is settled; may be nil
	failingSince int64

	polls *[audiences]poll // nil until a consumer has had to leave a message to others

}

type groupHolder struct {
	consumer *Consumer
	entries  int
}

const (
	// blockerStrikes is the number of strikes that makes a message a blocker.
	blockerStrikes = 2
	// blockerHold is for how many milliseconds a blocker that is out holds its group. A consumer that commits batches may
	// need further messages before it can settle the blocker.
	blockerHold = 5000
)

func (g *group) rank() int64 { return int64(g.hash) }

// isWithOther reports whether a consumer other than x has messages of the group. g may be nil.
func (g *group) isWithOther(x *Consumer) bool {
	return g != nil && slices.ContainsFunc(g.holders, func(h groupHolder) bool { return h.consumer != x })
}

// countHeld adds n to the entries that x has.
func (g *group) countHeld(x *Consumer, n int) {
	i := slices.IndexFunc(g.holders, func(h groupHolder) bool { return h.consumer == x })
	if i < 0 {
		g.holders = append(g.holders, groupHolder{x, n})
		return
	}
	g.holders[i].entries += n
	if g.holders[i].entries == 0 {
		g.holders = slices.Delete(g.holders, i, i+1)
	}
}

// heldUntil returns the time before which a blocker holds e back, or 0. g may be nil.
func (g *group) heldUntil(e *Entry) int64 {
	// A message that has failed itself may follow a blocker; see group.
	if g == nil || g.blockers == 0 || e.strikes() > 0 {
		return 0
	}
	return g.holdUntil
}

// awaitsOutcomes reports whether the group sends nothing until more is known about its messages that are out.
func (g *group) awaitsOutcomes() bool { return g.undecided > 0 }

// isTurnOf reports whether e, which is in none of the lists, may go out now. g may be nil.
func (g *group) isTurnOf(e *Entry, now int64) bool {
	return g == nil || (g.waiting == 0 && !g.awaitsOutcomes() && g.heldUntil(e) <= now)
}

// sent records that e has gone to its consumer.
func (g *group) sent(e *Entry, now int64) {
	g.countHeld(e.consumer, 1)
	if e.strikes() >= blockerStrikes {
		e.isBlocker = true
		g.blockers++
		g.holdUntil = now + blockerHold
	}
}

// releaseBlocker records that e is no longer Sent.
func (g *group) releaseBlocker(e *Entry) {
	if e.isBlocker {
		e.isBlocker = false
		g.blockers--
	}
}

// subtract takes e out of the counts of the group.
func (g *group) subtract(e *Entry) {
	switch e.State {
	case Waiting:
		g.waiting--
		if g.head == e {
			g.head = nil
		}
	case Sent:
		g.countHeld(e.consumer, -1)
		g.releaseBlocker(e)
	case Settling:
		g.countHeld(e.consumer, -1)
		if e.Outcome.Result == Returned {
			g.undecided--
		}
	case Locked:
		g.undecided--
	}
}

// groupTable holds the groups of a cursor.
type groupTable struct {
	ordered bool  // all messages are in whole
	whole   group // not in byHash, so that an ordered cursor needs no lookup per message
	byHash  map[uint64]*group
	failing map[*group]struct{} // the groups that have a failing message

}

// isGrouped reports whether a message has to keep its order.
func (t *groupTable) isGrouped(m *Message) bool { return t.ordered || m.Group != 0 }

// find returns the group of a message, or nil if it has none or the group has no members.
func (t *groupTable) find(m *Message) *group {
	switch {
	case t.ordered:
		return &t.whole
	case m.Group == 0:
		return nil
	}
	return t.byHash[m.Group]
}

// join makes e a member of its group, and returns the group. It returns nil if e has none.
func (t *groupTable) join(e *Entry) *group {
	if e.group != nil || !t.isGrouped(&e.Message) {
		return e.group
	}
	g := t.find(&e.Message)
	if g == nil {
		if t.byHash == nil {
			t.byHash = map[uint64]*group{}
		}
		g = &group{hash: e.Group}
		t.byHash[g.hash] = g
	}
	g.members++
	e.group = g
	return g
}

// leave ends the membership of e, which the group must no longer count in any other way.
func (t *groupTable) leave(e *Entry) {
	g := e.group
	if g == nil {
		return
	}
	e.group = nil
	g.polls = nil // after a seek the message comes back without its refusals
	if g.failing == e {
		g.failing = nil
		delete(t.failing, g)
	}
	g.members--
	if g.members == 0 && g != &t.whole {
		delete(t.byHash, g.hash)
	}
}

// noteFailing records that e, a member with strikes, holds its group. The oldest such message is the one that is named.
func (t *groupTable) noteFailing(e *Entry, now int64) {
	g := e.group
	if g.failing != nil && g.failing.Seq <= e.Seq {
		return
	}
	if t.failing == nil {
		t.failing = map[*group]struct{}{}
	}
	t.failing[g] = struct{}{}
	g.failing = e
	g.failingSince = now
}
