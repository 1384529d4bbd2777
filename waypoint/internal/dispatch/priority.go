package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// With priority-delivery, listReady is sorted by priority, and each priority has a lane: a second scan that sees only the
// messages of that priority. Before a consumer gets a message, the lanes above its priority must be at their ends. The
// messages that they find get entries ahead of the scan, a few at a time, and so go first.
//
//	       next                       lane 7            lane 9
//	         │                          │                 │
//	─────────┼─4──4──9──4──7──4──9──4──7┴─4──7──4──9──4──4┘
//
// The scan remains responsible for every message, so progress (G14) does not depend on the lanes. They leave the messages
// of groups to it (G3), and they stop while memory is short. Retries take turns with other messages as usual.
//
// The rejected design was to let the scan sort the backlog. That takes an entry for each message, and reads all payloads.

// lanes has, for each Priority.Level, the seq after which its lane continues, unless table.next is higher.
// It is nil unless the cursor delivers by priority.
type lanes []uint64

// rankOf returns the rank of a message in listReady.
func (ls lanes) rankOf(m *Message) int64 {
	if ls == nil {
		return 0
	}
	return int64(shard.MaxPriority - m.Priority)
}

// restart moves the lanes back to the scan. It must be called when waiting entries are forgotten or lose their lists.
func (ls lanes) restart() { clear(ls) }

// IsPrioritized reports whether the cursor delivers by priority. An ordered cursor never does.
func (c *Cursor) IsPrioritized() bool { return c.lanes != nil }

func (c *Cursor) setPrioritized(on bool) {
	if on == c.IsPrioritized() {
		return
	}
	c.lanes = nil
	if on {
		c.lanes = make(lanes, shard.NumPriorities)
	}
	c.Rescan() // the ranks have changed
}

// scanHigherPriorities looks ahead of the scan for messages with a priority above p. If there may be any, Step must return the action.
func (c *Cursor) scanHigherPriorities(p shard.Priority) (a Action, mustReturn bool) {
	for higher := shard.MaxPriority; higher > p; higher-- {
		switch passed, atEnd := c.advanceLane(higher); {
		case passed > 0:
			return Action{Kind: Continue}, true
		case !atEnd:
			// Sending meanwhile would fill the consumer's prefetch, in which no message is overtaken.
			return c.wait(WaitFind), true
		}
	}
	return Action{}, false
}

// LaneBatch is the most messages that a lane passes in one Step. Their payloads are read together.
const LaneBatch = 256

// advanceLane passes the next messages of a priority.
func (c *Cursor) advanceLane(p shard.Priority) (passed int, atEnd bool) {
	after := &c.lanes[p.Level()]
	scanned := c.table.next.Seq
	visitLimit := c.visits + maxStepVisits
	for ; passed < LaneBatch && c.visits < visitLimit; passed++ {
		var m *Message
		m, atEnd = c.backlog.NextAt(p, max(*after, scanned), scanned)
		if m == nil {
			return passed, atEnd
		}
		*after = m.Seq
		c.fileAheadOfScan(m)
	}
	return passed, false
}

// fileAheadOfScan files a message ahead of the scan, if it needs that.
func (c *Cursor) fileAheadOfScan(m *Message) {
	e := c.table.find(m.Seq)
	history := c.backlog.History(m)
	switch {
	case history.Settled, e != nil && !e.awaitsScan():
	case history.MaybeSeen && !c.reconciled:
		// A router that has not reported yet may have it. Reconciled restarts the lanes.
	case e == nil:
		c.putBack(c.newEntry(m, &history))
	default:
		e.Due = m.Due // the timeline may have changed
		c.file(e)
	}
}
