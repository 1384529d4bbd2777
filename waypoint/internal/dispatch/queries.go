package dispatch

import "github.com/posthouse/posthouse/waypoint/internal/shard"

// This file has the read-only methods of Cursor.
//
// A cursor scans its backlog in order of seq (sequence number), and keeps an Entry for each unsettled message that the scan has
// passed. A message ahead of the scan can have an entry too. An entry is either Waiting to be sent, or "out", which means in any
// other state, such as held by a consumer.

// Find returns the entry of a message, or nil if there is no entry.
func (c *Cursor) Find(seq uint64) *Entry { return c.table.find(seq) }

// Scanned returns the position that the scan has reached. Every unsettled message up to there has an entry.
func (c *Cursor) Scanned() shard.Position { return c.table.next }

// Unsettled returns how many entries up to [Cursor.Scanned] are out.
func (c *Cursor) Unsettled() int { return len(c.table.out) }

// WaitingAfter calls yield, in order, for the Waiting entries between seq and [Cursor.Scanned], until yield returns false.
func (c *Cursor) WaitingAfter(seq uint64, yield func(*Entry) bool) {
	c.table.waiting.Ascend(seq+1, func(_ uint64, e *Entry) bool { return yield(e) })
}

// NextOut returns the first entry that is out and lies after both seq and [Cursor.Scanned], or nil.
func (c *Cursor) NextOut(seq uint64) (found *Entry) {
	c.table.ahead.Ascend(seq+1, func(_ uint64, e *Entry) bool {
		if e.State != Waiting {
			found = e
		}
		return found == nil
	})
	return found
}

// Out yields the entries that are out, in no particular order.
func (c *Cursor) Out(yield func(*Entry) bool) {
	for _, e := range c.table.out {
		if !yield(e) {
			return
		}
	}
	c.table.ahead.Scan(func(_ uint64, e *Entry) bool { return e.State == Waiting || yield(e) })
}

// Bucket returns the hash bucket of e's message group, or 0 if e has no group-id or the cursor is ordered. The number is sent
// with the delivery, so that the consumer can get its groups back after a leader change; see [Cursor.Claim].
func (c *Cursor) Bucket(e *Entry) uint16 {
	if e.Group == 0 || c.groups.ordered {
		return 0
	}
	return bucketOf(e.Group)
}

// Unacked returns how many messages are held by a consumer (Sent), or have an outcome that is not committed yet (Settling).
func (c *Cursor) Unacked() int { return c.consumers.unacked }

// Waiting returns how many waiting entries are in the lists of Cursor.index (ready, delayed and so on).
func (c *Cursor) Waiting() int {
	if c.index.tree == nil {
		return 0
	}
	return c.index.tree.Len()
}

// OldestUnacked returns the Sent or Settling entry with the lowest Entry.SentAt, or nil.
func (c *Cursor) OldestUnacked() (oldest *Entry) {
	for _, x := range c.consumers.all {
		if e := x.deliveries.first; e != nil && (oldest == nil || e.SentAt < oldest.SentAt) {
			oldest = e
		}
	}
	return oldest
}

// SlowestDelivery returns the message that a connected consumer has presumably been processing for the longest time, or nil. A
// consumer is assumed to be processing its oldest delivery, if that entry is Sent. since is when the entry became the consumer's
// oldest delivery, so unlike Entry.SentAt it excludes the wait behind earlier messages in the consumer's prefetch.
func (c *Cursor) SlowestDelivery() (slowest *Entry, since int64) {
	for _, x := range c.consumers.all {
		e := x.deliveries.first
		isProcessing := x.connected && e != nil && e.State == Sent
		if isProcessing && (slowest == nil || x.oldestSince < since) {
			slowest, since = e, x.oldestSince
		}
	}
	return slowest, since
}

// Capacity returns how many messages are worth reading from the backlog for the consumers that can take a message now. The result
// is at most limit.
func (c *Cursor) Capacity(limit int) (n int) {
	for _, x := range c.consumers.ready {
		if x.hasSelector {
			return limit // A selector may skip any number of messages, so credit does not bound how many are needed.
		}
		n += int(min(x.credit, uint64(c.consumers.window-x.unsettled)))
		if n >= limit {
			return limit
		}
	}
	return n
}

// UsableCredit returns how many more messages the active consumers could take if each consumer's max-in-flight were the argument
// window. Credit that a client has granted, but that its router has not passed on yet (Consumer.deferred), counts too. The result
// is 0 while the cursor is paused.
func (c *Cursor) UsableCredit(window int) (n uint64) {
	if c.paused {
		return 0
	}
	for _, x := range c.consumers.active {
		n += min(x.credit+x.deferred, uint64(max(window-x.unsettled, 0)))
	}
	return n
}

// HasDelayed reports whether any message is waiting for its delivery delay, or is held back because a clock jump has made it
// uncertain whether the message has expired (Backlog.InDoubtUntil).
func (c *Cursor) HasDelayed() bool { return c.index.counts[listDelayed] > 0 }

// HasGroups reports whether any message group has ever been assigned to a consumer.
func (c *Cursor) HasGroups() bool { return c.buckets.all != nil }

// IsOrdered reports whether all messages form one group.
func (c *Cursor) IsOrdered() bool { return c.groups.ordered }

// Len returns the number of entries.
func (c *Cursor) Len() int { return c.table.len() }
