package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// With priority-delivery, an urgent message must overtake a backlog that the scan has not read yet. So listReady is sorted by
// priority, and each priority has a lane: a second scan that sees only the messages of that priority. Before a message is sent,
// the lanes of all higher priorities must have reached the end of the backlog. The messages that the lanes find get entries ahead
// of the scan, at most LaneBatch per Step, and so are sent first.
//
//	       next                       lane 7            lane 9
//	         │                          │                 │
//	─────────┼─4──4──9──4──7──4──9──4──7┴─4──7──4──9──4──4┘
//
// For example, a backlog has 10,000 messages of priority 4, except that message 9,000 has priority 9. Before message 1 is sent,
// lane 9 finds and files message 9,000, which is sent first. The 8,999 earlier messages need no entries for that.
//
// The scan remains responsible for every message, so progress (G14) does not depend on the lanes. The lanes leave grouped
// messages to the scan (G3), and stop while memory is low. Retries alternate with other messages as usual.
//
// The rejected design was to let the scan sort the backlog, which takes an entry for each message, and reads all payloads.

// lanes holds, for each Priority.Level, the seq after which that lane continues, unless table.next is higher. lanes is nil unless
// the cursor delivers by priority.
type lanes []uint64

// rankOf returns the rank of a message in listReady.
func (ls lanes) rankOf(m *Message) int64 {
	if ls == nil {
		return 0
	}
	return int64(shard.MaxPriority - m.Priority)
}

// restart moves the lanes back to the scan. Call restart when waiting entries are discarded or unfiled, so that the lanes find
// these messages again.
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

// scanHigherPriorities looks ahead of the scan for messages with a priority above p. If such messages may exist, mustReturn is
// true, and Step must return a.
func (c *Cursor) scanHigherPriorities(p shard.Priority) (a Action, mustReturn bool) {
	for higher := shard.MaxPriority; higher > p; higher-- {
		switch passed, atEnd := c.advanceLane(higher); {
		case passed > 0:
			return Action{Kind: Continue}, true
		case !atEnd:
			// Sending meanwhile would fill the consumer's prefetch, where an urgent message cannot overtake.
			return c.wait(WaitFind), true
		}
	}
	return Action{}, false
}

// LaneBatch is the maximum number of messages that a lane passes in a Step. The payloads of a batch are read together.
const LaneBatch = 256

// advanceLane files up to LaneBatch further messages of priority p.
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

// fileAheadOfScan files a message that a lane has found, unless the message is settled, out or already filed.
func (c *Cursor) fileAheadOfScan(m *Message) {
	e := c.table.find(m.Seq)
	history := c.backlog.History(m)
	switch {
	case history.Settled, e != nil && !e.awaitsScan():
	case history.MaybeSeen && !c.reconciled:
		// A router that has not reported yet may hold the message. Reconciled restarts the lanes, which then find the message
		// again.
	case e == nil:
		c.putBack(c.newEntry(m, &history))
	default:
		e.Due = m.Due // the delivery time may have moved with a clock adjustment
		c.file(e)
	}
}
