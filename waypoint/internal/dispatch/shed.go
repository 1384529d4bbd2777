package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// Shed frees up to about the given number of bytes. It forgets the newest waiting messages, and moves the lanes and the scan
// back so that they find them again. It returns how many messages it has looked at, at most limit.
//
// It keeps the oldest waiting message, which the scan would take again at once, and the messages that have been with a
// consumer, whose entries know more than the scan would. All that it keeps can still be sent without memory.
func (c *Cursor) Shed(bytes int64, limit int) (visited int) {
	// During a rescan, the scan has to get to the entries ahead. It could not cross a gap without memory.
	if c.marks.isRescanning(c.table.next.Seq) {
		return 0
	}
	// The messages ahead go first. If they stayed, they would overtake earlier ones of their priority.
	if n := c.shedAhead(bytes, limit); n > 0 || c.table.waiting.Len() < 2 {
		return n
	}
	// The walk goes from the newest to the oldest, and must stop before the oldest.
	limit = min(limit, c.table.waiting.Len()-1)

	// A message of a group waits for the scan if it lies ahead of it, so the scan must stay after each one that is kept.
	var lastGrouped uint64
	for seq, e := range c.table.out {
		if c.groups.isGrouped(&e.Message) {
			lastGrouped = max(lastGrouped, seq)
		}
	}
	var shed []*Entry
	c.table.waiting.Reverse(func(seq uint64, e *Entry) bool {
		mustKeep := e.wasWithConsumer()
		if seq < lastGrouped || (mustKeep && c.groups.isGrouped(&e.Message)) {
			return false
		}
		visited++
		if !mustKeep {
			shed = append(shed, e)
		}
		return visited < limit && int64(len(shed))*entryBytes < bytes
	})
	if len(shed) == 0 {
		return visited
	}

	oldest := shed[len(shed)-1]
	next := shard.Position{Seq: oldest.Seq - 1, Totals: oldest.Before}
	for _, e := range shed {
		c.discard(e)
	}
	// The scan will meet settled messages again, and only their History tells it to skip them.
	c.marks.expectHistory(c.table.next.Seq)
	c.table.moveNext(next)
	c.lanes.restart()
	return visited
}

// shedAhead is Shed for the messages ahead of the scan. It returns how many it has forgotten.
func (c *Cursor) shedAhead(bytes int64, limit int) int {
	var shed []*Entry
	c.table.ahead.Reverse(func(seq uint64, e *Entry) bool {
		isPassed := seq <= c.scanPosition() // by the provisional scan, which does not move back
		if e.State == Waiting && !isPassed && !e.wasWithConsumer() {
			shed = append(shed, e)
		}
		return !isPassed && len(shed) < limit && int64(len(shed))*entryBytes < bytes
	})
	for _, e := range shed {
		c.discard(e)
		c.lanes.restart()
	}
	return len(shed)
}

func (e *Entry) wasWithConsumer() bool { return e.sentTo != 0 || e.hasRefusals() }
