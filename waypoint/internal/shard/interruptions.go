package shard

import "slices"

// interruptions records how often the messages of a cursor (a subscription's state in the shard) may have been in flight to a
// router that was then lost. Each such loss is an interruption. A consumer may already have seen those messages, so a redelivery
// adds the message's interruptions to the delivery-count.
//
// The count cannot be kept per message, because a new leader does not know which messages were delivered. It knows only the
// cursor's high-water mark, the seq up to which messages may have been delivered. So an interruption counts for all messages up
// to a seq. The list is sorted by that seq.
//
// For example, if one router is lost when the mark is 100, and another when the mark is 150, then message 80 counts two
// interruptions, message 120 one, and message 160 none.
type interruptions []interruption

// interruption counts the lost routers that may have held any message whose seq is at most interruption.through.
type interruption struct {
	through uint64
	times   uint32
}

// maxInterruptions bounds the length of the list. An entry is removed once all its messages have left the backlog, so the list
// gets long only while an old message stays unacknowledged.
const maxInterruptions = 16

// add returns the list with one more interruption, which covers the messages whose seq is at most the argument through. It also
// removes the entries that end at or below floor, the cursor's floor, because their messages have left the backlog. The count of
// a message in the backlog never decreases.
func (l interruptions) add(through, floor uint64) interruptions {
	i := 0
	for i < len(l) && l[i].through < through {
		i++
	}
	if i == len(l) || l[i].through != through {
		l = slices.Insert(l, i, interruption{through: through})
	}
	l[i].times++
	l = slices.DeleteFunc(l, func(x interruption) bool { return x.through <= floor })
	if len(l) > maxInterruptions {
		// Merge the two lowest entries. That overcounts the messages between the two, whereas dropping an entry would undercount.
		l[1].times += l[0].times
		l = slices.Delete(l, 0, 1)
	}
	return l
}

// count returns the number of interruptions that cover seq.
func (l interruptions) count(seq uint64) (n uint32) {
	for _, x := range l {
		if seq <= x.through {
			n += x.times
		}
	}
	return n
}

func (ac *applyContext) interrupt(x *Interrupt) {
	if c := ac.m.cursors[x.Sub]; c != nil {
		c.interrupt(x.Through)
		ac.touch(c, dirtyCursor)
	}
}

func (c *cursor) interrupt(through uint64) {
	c.interruptions = c.interruptions.add(through, c.floor.Seq)
	for i := range c.priorities {
		// Under priority delivery, urgent messages overtake others, so the router may never have received some of the interrupted
		// messages. Each priority therefore has its own list, and its own high-water mark. A message can only have been delivered
		// if its seq is at most the cursor's mark or the mark of its priority, so cap the interruption at the higher of the two.
		r := &c.priorities[i]
		r.interruptions = r.interruptions.add(min(through, max(r.mark, c.highWaterMark)), c.floor.Seq)
	}
}

// Interruptions returns how many lost routers may have held a message.
func (m *Machine) Interruptions(sub, seq uint64, p Priority) uint32 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	switch c := m.cursors[sub]; {
	case c == nil:
		return 0
	case c.priorities != nil:
		return c.priorities[p.Level()].interruptions.count(seq)
	default:
		return c.interruptions.count(seq)
	}
}
