package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// With priority-delivery, an urgent message must overtake a backlog that the scan (the cursor's pass through the backlog in order
// of seq) has not read yet. So listReady, the list of messages that can be sent now, is sorted by priority, and each priority has
// a lane: an additional scan that sees only the messages of that priority. Before a message is sent, the lanes of all higher
// priorities must have reached the end of the backlog. The lanes add the messages that they find to listReady (they "file" them),
// at most LaneBatch per Step, so these messages are sent first.
//
//	       scan                       lane 7            lane 9
//	         │                          │                 │
//	─────────┼─4──4──9──4──7──4──9──4──7┴─4──7──4──9──4──4┘
//
// For example, a backlog has 10,000 messages of priority 4, except that message 9,000 has priority 9. Before message 1 is sent,
// lane 9 finds and files message 9,000, which is sent first. The cursor does not have to keep an Entry in memory for the 8,999
// earlier messages.
//
// The scan still visits every message, so each message is sent (G14) even if no lane finds it. The lanes skip grouped messages,
// which must stay in order (G3), and stop while memory is low. Redeliveries of failed messages alternate with other messages, as
// they do without priorities.
//
// The rejected design was to let the scan sort the backlog, which takes an entry for each message, and reads all payloads.

// lanes holds, for each Priority.Level, the seq that the lane has reached. A lane that has fallen behind the scan continues from
// the scan's position (table.next). lanes is nil unless the cursor delivers by priority.
type lanes []uint64

// rankOf returns the sort key of a message in listReady. A higher priority gives a lower rank, so that the message is sent
// earlier. Without priority-delivery, all messages have rank 0.
func (ls lanes) rankOf(m *Message) int64 {
	if ls == nil {
		return 0
	}
	return int64(shard.MaxPriority - m.Priority)
}

// restart moves the lanes back to the scan's position. Call restart when waiting entries are discarded or taken out of their
// lists, so that the lanes find these messages again.
func (ls lanes) restart() { clear(ls) }

// IsPrioritized reports whether the cursor delivers by priority. An ordered cursor, in which all messages form one group, never
// does.
func (c *Cursor) IsPrioritized() bool { return c.lanes != nil }

func (c *Cursor) setPrioritized(on bool) {
	if on == c.IsPrioritized() {
		return
	}
	c.lanes = nil
	if on {
		c.lanes = make(lanes, shard.NumPriorities)
	}
	c.Rescan() // The sort order of listReady has changed, so the waiting entries must be filed again.
}

// scanHigherPriorities advances the lanes of the priorities above p. mustReturn is false if all these lanes were already at the
// end of the backlog, so that a message of priority p may be sent. Otherwise Step must return the action instead of sending.
func (c *Cursor) scanHigherPriorities(p shard.Priority) (a Action, mustReturn bool) {
	for higher := shard.MaxPriority; higher > p; higher-- {
		switch passed, atEnd := c.advanceLane(higher); {
		case passed > 0:
			return Action{Kind: Continue}, true
		case !atEnd:
			// The lane's next message is not in memory, and Backlog.NextAt is searching for it in the background. Send nothing
			// meanwhile, because less urgent messages would fill the consumer's prefetch, where an urgent message cannot overtake
			// them.
			return c.wait(WaitFind), true
		}
	}
	return Action{}, false
}

// LaneBatch is the maximum number of messages that a lane passes in a Step. The payloads of a batch are read together.
const LaneBatch = 256

// advanceLane moves the lane of priority p past up to LaneBatch further messages, and files them. It returns the number of
// messages passed, including any that fileAheadOfScan skips, and whether Backlog.NextAt has reported the end of the backlog.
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

// fileAheadOfScan files a message that a lane has found. It does nothing if the message is settled, is already filed, or has an
// entry that is not Waiting.
func (c *Cursor) fileAheadOfScan(m *Message) {
	e := c.table.find(m.Seq)
	history := c.backlog.History(m)
	switch {
	case history.Settled, e != nil && !e.awaitsScan():
	case history.MaybeSeen && !c.reconciled:
		// An earlier leader may have sent the message to a router that has not yet reported its deliveries, so skip the message.
		// When all routers have reported, Reconciled restarts the lanes, which then find the message again.
	case e == nil:
		c.putBack(c.newEntry(m, &history))
	default:
		e.Due = m.Due // the delivery time may have moved with a clock adjustment
		c.file(e)
	}
}
