package dispatch

import "slices"

// A group is a message group: messages that are sent in order, to one consumer at a time. A group exists only while some of its
// messages are waiting or with a consumer, so memory does not depend on the number of group-ids.
//
// Groups prefer order to progress. When a delivery fails, the rest of the group waits until that message has been sent again.
// That is not enough for a poison message: at each retry, the consumer would also prefetch later messages, which would overtake
// the poison message when it fails again. So a message with two or more strikes (roughly, failures; see Entry.strikes) is a
// blocker. While a blocker is in flight, the group sends only messages that have also failed before.
//
// For example, message 1 has failed twice, and is sent again at time 10 s. Messages 2 and 3 of the group have never failed, so
// they wait until the consumer settles message 1, but at most until time 15 s (blockerHold is 5 s).
type group struct {
	hash    uint64 // hash is the hash of the group-id. It is 0 in an ordered cursor, where all messages form one group.
	members int    // the number of entries whose Entry.group points here

	waiting int // waiting is the number of Waiting members: the head, if set, and the members in listBehind.
	// head is the oldest waiting member, and the only one that is offered to consumers. It is nil while undecided is above 0.
	head *Entry

	// holders are the consumers that hold the group's Sent and Settling entries. There are several holders only if a router that
	// was presumed dead has come back, or the cursor has just become ordered.
	holders []groupHolder

	// undecided counts the members that no consumer is working on, but that may become Waiting again: entries that a transaction
	// has Locked, and entries whose failure is being committed. No later message may overtake these entries.
	undecided int

	blockers  int   // the number of Sent members that are blockers
	holdUntil int64 // when the blockers stop holding up the group

	// failing is the oldest member that has a strike, or nil. Cursor.Hold reports it to operators as the message that holds up
	// the group.
	failing      *Entry
	failingSince int64

	// polls remembers how far the cursor has got in checking whether any consumer wants the group's first message (see poll). It
	// is nil until the first such check.
	polls *[audiences]poll
}

type groupHolder struct {
	consumer *Consumer
	entries  int
}

const (
	// blockerStrikes is the number of strikes that makes a message a blocker.
	blockerStrikes = 2
	// blockerHold is the longest time, in milliseconds, for which a blocker in flight holds up the group. The time is limited
	// because a consumer that commits in batches may need further messages before it can settle the blocker.
	blockerHold = 5000
)

func (g *group) rank() int64 { return int64(g.hash) }

// isWithOther reports whether a consumer other than x has messages of the group. g may be nil.
func (g *group) isWithOther(x *Consumer) bool {
	return g != nil && slices.ContainsFunc(g.holders, func(h groupHolder) bool { return h.consumer != x })
}

// mayAwaitCommit reports whether a consumer that holds messages of the group has outcomes that are not committed yet.
func (g *group) mayAwaitCommit() bool {
	return slices.ContainsFunc(g.holders, func(h groupHolder) bool { return h.consumer.Settling() > 0 })
}

// countHeld adds n to the number of the group's entries that x holds.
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
	// A blocker holds back only messages that have never failed (have no strikes).
	if g == nil || g.blockers == 0 || e.strikes() > 0 {
		return 0
	}
	return g.holdUntil
}

// awaitsOutcomes reports whether the group must send nothing, because an undecided member may still become Waiting again.
func (g *group) awaitsOutcomes() bool { return g.undecided > 0 }

// isTurnOf reports whether e is next in the group, so that the scan may try to send e without filing e first. That requires that
// no member of the group is waiting or undecided, and that no blocker holds e back. e must be in no list. g may be nil.
func (g *group) isTurnOf(e *Entry, now int64) bool {
	return g == nil || (g.waiting == 0 && !g.awaitsOutcomes() && g.heldUntil(e) <= now)
}

// sent records that e has been sent to e.consumer.
func (g *group) sent(e *Entry, now int64) {
	g.countHeld(e.consumer, 1)
	if e.strikes() >= blockerStrikes {
		e.isBlocker = true
		g.blockers++
		g.holdUntil = now + blockerHold
	}
}

// releaseBlocker stops counting e as a blocker, if e was one. Call it when e leaves the state Sent.
func (g *group) releaseBlocker(e *Entry) {
	if e.isBlocker {
		e.isBlocker = false
		g.blockers--
	}
}

// subtract removes e from the counts that e.State contributes to, so call it before e changes state. group.members is left to
// groupTable.leave.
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
	ordered bool  // all messages belong to a single group, groupTable.whole
	whole   group // whole is kept outside byHash, so that an ordered cursor needs no map lookup per message.
	byHash  map[uint64]*group
	failing map[*group]struct{} // the groups that have a failing message

}

// isGrouped reports whether a message has to keep its order.
func (t *groupTable) isGrouped(m *Message) bool { return t.ordered || m.Group != 0 }

// find returns the group of a message, or nil if the message is ungrouped or the group has no members.
func (t *groupTable) find(m *Message) *group {
	switch {
	case t.ordered:
		return &t.whole
	case m.Group == 0:
		return nil
	}
	return t.byHash[m.Group]
}

// join makes e a member of its group, and returns the group, or nil if e is ungrouped.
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

// leave ends the membership of e. The group's other counts must already exclude e; see subtract.
func (t *groupTable) leave(e *Entry) {
	g := e.group
	if g == nil {
		return
	}
	e.group = nil
	// A poll skips the consumers that have already refused its message, which it identifies by seq. A seek can bring e back with
	// the same seq but without those refusals, so discard the polls.
	g.polls = nil
	if g.failing == e {
		g.failing = nil
		delete(t.failing, g)
	}
	g.members--
	if g.members == 0 && g != &t.whole {
		delete(t.byHash, g.hash)
	}
}

// noteFailing records that e, a member with strikes, holds up the group. group.failing keeps the oldest such member.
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
