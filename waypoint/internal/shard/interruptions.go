package shard

import "slices"

// interruptions lists how often a cursor lost a router that may have held messages, in ascending order of position. The list
// holds ranges instead of a count per message, because a new leader knows only the cursor's high-water mark, and not which
// messages below the mark were delivered.
//
// For example, if routers are lost at the marks 100 and 150, message 80 counts two interruptions, message 120 one, and message
// 160 none.
type interruptions []interruption

// interruption counts the lost routers that may have held messages at or below the seq through.
type interruption struct {
	through uint64
	times   uint32
}

// maxInterruptions bounds the list, which grows only while an old message stays unacknowledged.
const maxInterruptions = 16

// add returns the list with one more interruption, and without the entries that end at or below floor.
// It never lowers the count of a position above floor.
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
		// Under priority delivery, urgent messages overtake others, so the router may never have received some messages below
		// through. A message can only have been delivered up to the cursor's mark or the mark of its priority, so cap through at
		// the higher of the two.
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
