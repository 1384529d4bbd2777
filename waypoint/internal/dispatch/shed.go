package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// Shed frees up to about the given number of bytes. It forgets the messages that the scan has passed last, and moves the scan
// back so that it finds them again. It returns how many messages it has looked at, at most limit.
//
// It keeps the oldest waiting message, which the scan would take again at once, and the messages that have been with a
// consumer, whose entries know more than the scan would. All that it keeps can still be sent without memory.
func (c *Cursor) Shed(bytes int64, limit int) (visited int) {
	// During a rescan, the scan has to get to the entries ahead. It could not cross a gap without memory.
	if c.marks.isRescanning(c.table.next.Seq) || c.table.waiting.Len() < 2 {
		return 0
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
		mustKeep := e.sentTo != 0 || e.hasRefusals()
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
