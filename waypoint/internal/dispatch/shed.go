package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// Shed frees up to about the given number of bytes of memory, by evicting the entries (the in-memory state) of the newest waiting
// messages. The messages themselves stay in the backlog. The scan (the cursor's pass through the backlog) and the lanes (its
// additional scans per priority) move back, so that these messages are found again later. Shed returns how many messages it has
// visited, at most limit.
//
// For example, if messages 1 to 1,000 are waiting, freeing 23,200 bytes evicts the 100 entries from 901 to 1,000 (entryBytes is
// 232), and moves the scan back to 900.
//
// Shed keeps the oldest waiting message, which the scan would pick up again at once. Shed also keeps the messages that a consumer
// has held, because their entries have state, such as refusals, that the scan could not restore. Every kept message can still be
// sent without further memory.
func (c *Cursor) Shed(bytes int64, limit int) (visited int) {
	// Evict nothing while the scan is repeating its pass (Cursor.Rescan), because a waiting message then cannot be sent until the
	// scan has reached it again. The scan needs memory to recreate an evicted entry, so it could get stuck there, and block the
	// messages behind it.
	if c.marks.isRescanning(c.table.next.Seq) {
		return 0
	}
	// First evict the entries ahead of the scan, such as those that the lanes have found. Otherwise Shed could evict an earlier
	// message of the same priority, and the later message, which still has its entry, would overtake it.
	if n := c.shedAhead(bytes, limit); n > 0 || c.table.waiting.Len() < 2 {
		return n
	}
	// The loop below visits the waiting entries from newest to oldest. Lower limit so that the loop never reaches the oldest
	// entry, which Shed must keep.
	limit = min(limit, c.table.waiting.Len()-1)

	// The scan must not move back past a grouped message that keeps its entry, because such a message cannot be sent while it is
	// ahead of the scan. So stop evicting at the newest grouped message that is in table.out (for example, in flight), or that a
	// consumer has held or refused.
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
	// After moving back, the scan will pass settled messages again. Make the scan look up what has already happened to them
	// (their History), so that it does not treat them as new.
	c.marks.expectHistory(c.table.next.Seq)
	c.table.moveNext(next)
	c.lanes.restart()
	return visited
}

// shedAhead is Shed for the messages ahead of the scan. It returns the number of evicted entries.
func (c *Cursor) shedAhead(bytes int64, limit int) int {
	var shed []*Entry
	c.table.ahead.Reverse(func(seq uint64, e *Entry) bool {
		// After a leader change, until all routers have reported which deliveries they hold (Cursor.reconciled), a provisional
		// scan runs beyond table.next. That scan cannot move back, so keep the entries that it has passed.
		isPassed := seq <= c.scanPosition()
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
