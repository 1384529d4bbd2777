package dispatch

import (
	"cmp"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Backlog gives a cursor access to the stored messages, using only data that the caller has in memory. The methods must neither
// block nor call the cursor.
type Backlog interface {
	// After returns the first message after seq, which may already be settled. The message's payload must be in memory. m is
	// valid until the next call. m is nil if there is no such message (atEnd), or if the message has to be read first.
	After(seq uint64) (m *Message, atEnd bool)
	// NextAt finds urgent messages, so that the cursor can send them ahead of its scan. It is like After, but returns only
	// messages that have priority p and belong to no message group. It needs no payload, and does not invalidate the result of
	// After. If the answer is not in memory, NextAt starts a background search, and returns nil.
	//
	// after is the cursor's position for priority p alone. scanned is the seq that the cursor's scan has reached, and is at most
	// after. NextAt needs both because one background search also collects messages of the other priorities, and for those it may
	// skip only the messages up to scanned.
	//
	// While a background search is running, NextAt may report atEnd instead of making the cursor wait, so that the cursor can
	// send other messages meanwhile. So atEnd is not final: a later call may still return a message.
	NextAt(p shard.Priority, after, scanned uint64) (m *Message, atEnd bool)
	// HasPriorityMark reports whether m may be sent although its seq is above Conditions.Mark. Each priority can have a
	// high-water mark of its own, and m may be sent if the mark of its priority has reached m.
	HasPriorityMark(m *Message) bool
	// History returns the delivery history of a message. The scan skips this call for messages that cannot have a history.
	History(m *Message) History
	// IsLoaded reports whether the payload of a waiting message is in memory.
	IsLoaded(seq uint64) bool
	// Selects reports whether the selector of x matches a message that is in memory.
	Selects(x *Consumer, seq uint64) bool
	// IsExpired reports whether a message is too old to be sent, for example because the TTL or the absolute expiry time has
	// passed, or because a later message has superseded this message.
	IsExpired(m *Message) bool
	// InDoubtUntil handles a message that looks expired because the clock has recently jumped, but would not have expired without
	// the jump. The jump may be an error, so until the cluster has confirmed it, the message must be neither sent nor dropped.
	// InDoubtUntil returns the time at which the message expires even without the jump, or 0 if there is no doubt. The cursor
	// holds the message back until then. If the doubt is resolved earlier, the caller must call Cursor.Rescan.
	InDoubtUntil(m *Message) int64
	// IsLocked reports whether a transaction may still settle a message. If so, the cursor sends the message to no consumer until
	// the caller calls Cursor.Release or Cursor.Remove.
	IsLocked(seq uint64) bool
	// HasWindow reports whether the router of x has memory for another delivery. If not, the caller must call Unstall later.
	HasWindow(x *Consumer) bool
}

// Config is the state in which a cursor begins.
type Config struct {
	Backlog   Backlog
	Pool      *Pool
	Exclusive bool         // the subscription has one link at a time
	Limits    model.Limits // MaxInFlight must be positive
	Start     Start
}

// Start says where a cursor begins to scan, and what earlier leaders may have sent.
type Start struct {
	// Floor is the position up to which every message is settled.
	Floor shard.Position
	// MaybeSeen is the seq up to which an earlier leader may have sent messages of any priority.
	MaybeSeen uint64
	// LastHistory is a seq after which every message is new: neither settled nor possibly sent. The scan does not call
	// Backlog.History for those messages.
	LastHistory uint64
}

// Conditions are the inputs of a cursor that change without an event. Times are elapsed milliseconds on the Raft group's clock.
type Conditions struct {
	Now int64
	// Applied is the time of the last applied Raft command. A delayed message becomes due by Applied, not by Now: a message for
	// time 10,000 still waits if Now is 10,050 and Applied is 9,900. Unlike Now, Applied is replicated. So a new leader knows
	// that a message with a delivery time after Applied was never sent, and need not flag the message as redelivered (G4).
	Applied int64
	// Mark is the high-water mark: the seq up to which the cursor may send, unless Backlog.HasPriorityMark allows more. The mark
	// is committed through Raft, so that a new leader knows which messages may have been sent.
	Mark uint64
	// Paused stops all sending.
	Paused bool
	// MayGrow is false while the cursor exceeds its share of memory. The scan then creates no entries, except for the backlog's
	// oldest message (see Cursor.hasMemory). Waiting messages that already have an entry are still sent.
	MayGrow bool
	// MayOvertake is false while there is no memory to send high-priority messages ahead of the scan. MayOvertake implies
	// MayGrow.
	MayOvertake bool
}

// A Cursor decides which consumer of one subscription gets which message. It lives in the memory of the shard's leader. The
// cursor scans the backlog in order of seq (sequence number), and keeps an Entry for each unsettled message that the scan has
// passed. The package comment defines the other terms. It is not safe for concurrent use.
type Cursor struct {
	backlog   Backlog
	pool      *Pool
	exclusive bool
	limits    model.Limits

	// The latest Conditions; see Set.
	now, applied    int64
	mark            uint64
	paused, mayGrow bool
	mayOvertake     bool

	table     table
	marks     scanMarks
	lanes     lanes
	index     index
	groups    groupTable
	buckets   bucketTable
	consumers consumerSet
	searches  searchSet
	reads     readQueue
	outcomes  outcomeQueue

	// reconciled is false until all routers have reported which deliveries they hold. Until then, a router may hold any message
	// up to Start.MaybeSeen. So the regular scan (table.next) stays at Start.Floor, and a provisional scan sends the ungrouped
	// messages after MaybeSeen. For example, if the floor is 100 and MaybeSeen is 612, the provisional scan begins with message
	// 613. After Reconciled, the regular scan begins with message 101.
	reconciled      bool
	provisionalNext uint64 // the seq after which the provisional scan continues

	// unparking is set when a consumer has become active. Cursor.refile must then offer the parked entries again, which are the
	// grouped messages that no active consumer wanted.
	unparking bool
	// nextDemotionEnd is the next time at which a consumer's demotion may end, or 0. A consumer that exceeds the ack-timeout is
	// demoted: for a while, the other consumers are preferred.
	nextDemotionEnd int64
	// nextIsolationEnd is the next time at which a consumer's isolation (getting suspected poison messages one at a time) may
	// end, or 0.
	nextIsolationEnd int64
	// repeatedlyFailed counts the entries with two or more strikes (Entry.failedRepeatedly). A subscription's only consumer can
	// get a failed message again at once, if the redelivery delay would be short. That shortcut is off while this count
	// exceeds immediateRetryMaxMessages, because it multiplies the work for messages that never succeed.
	repeatedlyFailed int
	// visits counts the consumers and deliveries examined since the last TakeVisits. The leader estimates from this count how
	// much time the cursor has used.
	visits int
}

// New returns a cursor that has no consumers and is not yet reconciled.
func New(cfg Config) *Cursor {
	c := &Cursor{backlog: cfg.Backlog, pool: cfg.Pool, exclusive: cfg.Exclusive}
	c.SetLimits(cfg.Limits)
	c.Reset(cfg.Start, nil)
	return c
}

// Reset forgets all entries and restarts the scan, as after a seek. The optional callback gets each entry before it is forgotten.
func (c *Cursor) Reset(start Start, removed func(*Entry)) {
	c.discardWithin([]shard.Range{{Through: math.MaxUint64}}, removed)
	c.table = table{next: start.Floor}
	c.index = index{}
	c.provisionalNext = max(start.Floor.Seq, start.MaybeSeen)
	c.marks = scanMarks{historyThrough: start.LastHistory}
	c.lanes.restart()
}

// Set updates the conditions. Whenever the conditions may have changed, call Set before any other method.
func (c *Cursor) Set(conditions Conditions) {
	c.now = conditions.Now
	c.applied = conditions.Applied
	c.mark = conditions.Mark
	c.paused = conditions.Paused
	c.mayGrow = conditions.MayGrow
	c.mayOvertake = conditions.MayOvertake
	if c.nextDemotionEnd != 0 && c.nextDemotionEnd <= c.now {
		c.endDueDemotions()
	}
	if c.nextIsolationEnd != 0 && c.nextIsolationEnd <= c.now {
		c.endDueIsolations()
	}
}

// SetLimits replaces the subscription's limits. MaxInFlight must be positive.
func (c *Cursor) SetLimits(limits model.Limits) {
	c.limits = limits
	c.consumers.window = int(min(limits.MaxInFlight, math.MaxInt32))
	c.regroup()
	c.setPrioritized(limits.PriorityDelivery == model.On && !c.groups.ordered)
	for _, x := range c.consumers.all {
		if limits.MaxActiveConsumers == 0 {
			c.setStandby(x, false)
		}
		c.consumers.update(x)
	}
	c.elect()
}

// Share makes an exclusive cursor shared. The current consumer keeps its deliveries.
func (c *Cursor) Share() {
	c.exclusive = false
	c.SetLimits(c.limits)
}

// regroup rebuilds the message groups if the cursor has become ordered (all messages form one group), or has stopped being
// ordered.
func (c *Cursor) regroup() {
	ordered := c.exclusive || c.limits.MaxActiveConsumers == 1
	if ordered == c.groups.ordered {
		return
	}
	// Rescan takes the waiting messages out of the old groups, and the scan will add them to the new groups. So only the entries
	// that are out (in any state but Waiting) have to be moved here.
	c.Rescan()
	var members []*Entry
	for e := range c.Out {
		e.group = nil
		e.isBlocker = false
		// A Withheld entry is about to be dropped or dead-lettered, and blocks no group.
		if e.State != Withheld {
			members = append(members, e)
		}
	}
	c.groups = groupTable{ordered: ordered}
	for _, e := range members {
		g := c.groups.join(e)
		if g == nil {
			continue
		}
		// The group is new, so rebuild its counts. g.sent counts e as held by its consumer, and also as a blocker if e has failed
		// repeatedly. A blocker counts only until the consumer gives an outcome, so undo that part if e is already Settling.
		if e.consumer != nil {
			g.sent(e, c.now)
		}
		if e.State == Settling {
			g.releaseBlocker(e)
		}
		// e is undecided if a transaction, or a failure that is being committed, may still return e to the backlog. Later
		// messages of the group must not overtake such an entry.
		mayReturn := e.State == Locked || (e.State == Settling && e.Outcome.Result == Returned)
		if mayReturn {
			g.undecided++
		}
	}
}

// Rescan moves the scan back to the oldest waiting message, so that every waiting message is filed (put in the right list of the
// index) again. Call Rescan when delivery or expiry times have changed.
func (c *Cursor) Rescan() {
	c.lanes.restart()
	c.marks.beginRescan(c.table.next.Seq)
	if _, first, ok := c.table.waiting.Min(); ok {
		c.table.moveNext(shard.Position{Seq: first.Seq - 1, Totals: first.Before})
	}
	// All waiting entries now lie ahead of the scan. Take them out of their lists, because the scan files only entries that are
	// in no list (see scanKnown).
	c.table.ahead.Scan(func(_ uint64, e *Entry) bool {
		if e.State == Waiting {
			c.detach(e)
			c.groups.leave(e)
		}
		return true
	})
}

// Reconciled records that all routers have reported which deliveries they hold. Repeated calls have no effect.
func (c *Cursor) Reconciled() {
	if !c.reconciled {
		c.reconciled = true
		c.lanes.restart()
		c.elect()
	}
}

// IsReconciled reports whether Reconciled has been called.
func (c *Cursor) IsReconciled() bool { return c.reconciled }

func (c *Cursor) newEntry(m *Message, h *History) *Entry {
	e := c.pool.get(m, h)
	e.isAhead = m.Seq > c.table.next.Seq
	if h.RetryAt > c.now {
		e.RetryAt = h.RetryAt
	}
	return e
}

// Track returns the entry of an unsettled message. If the message has no entry, Track creates a Waiting entry.
func (c *Cursor) Track(m *Message) *Entry {
	e := c.table.find(m.Seq)
	if e != nil {
		return e
	}
	history := c.backlog.History(m)
	e = c.newEntry(m, &history)
	if e.isAhead {
		// The scan has not reached the message, so add the entry to the table only, and let the scan file it. Until all routers
		// have reported their deliveries (see Cursor.reconciled), a router may still hold the message from an earlier leader, so
		// filing the entry now could send the message twice.
		c.table.insert(e)
	} else {
		c.putBack(e)
	}
	return e
}

// Adopt records that x already holds a Waiting message, either because an earlier leader sent the message, or because the router
// of x was wrongly presumed dead.
func (c *Cursor) Adopt(x *Consumer, e *Entry) {
	e.Redelivered = true
	c.deliverTo(x, e)
}

// Refuse records that x must not get e again, because x answered undeliverable-here under an earlier leader. The router reports
// such refusals when the link reattaches.
func (c *Cursor) Refuse(x *Consumer, e *Entry) {
	e.refuse(x)
	c.refresh(e.group) // If x owns the group's bucket, the refusal lets other consumers take the message, so offer it again.
}

// Withhold keeps a message from all consumers until [Cursor.Remove] or [Cursor.Release] is called for the message. If a consumer
// holds the message, that consumer's outcome is ignored.
func (c *Cursor) Withhold(e *Entry) {
	if e.consumer != nil {
		e.Redelivered = true
	}
	if e.State == Settling {
		// Remove the pending outcome from the queue. Otherwise, if the entry were released, sent again and given a new outcome,
		// Committed would treat the new outcome as committed.
		c.outcomes.withdraw(e)
	}
	c.withhold(e)
}

// Release makes a Withheld or Locked message Waiting again.
func (c *Cursor) Release(e *Entry) { c.putBack(e) }

// Remove forgets messages that have left the backlog other than through [Cursor.Propose], for example by a drop. It sorts ranges
// in place. The optional callback gets each entry before it is forgotten.
func (c *Cursor) Remove(ranges []shard.Range, removed func(*Entry)) {
	slices.SortFunc(ranges, func(a, b shard.Range) int { return cmp.Compare(a.From, b.From) })
	c.discardWithin(ranges, removed)
	for _, r := range ranges {
		switch next := c.table.next.Seq; {
		case r.Through <= next:
			// The scan has passed the range.
		case r.From <= next+1:
			// The scan is within the range or just before the range, and can skip these messages without reading them.
			c.table.moveNext(shard.Position{Seq: r.Through, Totals: r.After})
		}
		// The scan may still meet messages of the range, for example if the range lies further ahead. They have no entries now,
		// so make the scan ask Backlog.History, which shows that they are settled. Otherwise the scan could take them for new
		// messages.
		c.marks.expectHistory(r.Through)
	}
}

func (c *Cursor) discardWithin(ranges []shard.Range, removed func(*Entry)) {
	entries := c.table.within(ranges)
	slices.SortFunc(entries, func(a, b *Entry) int { return cmp.Compare(a.Seq, b.Seq) })
	entries = slices.Compact(entries)
	if removed != nil {
		for _, e := range entries {
			removed(e)
		}
	}
	// Go from newest to oldest. Otherwise discarding a group's first message would offer the group's next message to the
	// consumers, only for that message to be discarded too.
	for _, e := range slices.Backward(entries) {
		c.discard(e)
	}
}

// The approximate heap sizes of an entry and of a group, including the slots in the table, the index and groupTable.byHash.
const (
	entryBytes = 232
	groupBytes = 160
)

// Bytes returns the approximate memory that the cursor's entries and groups use.
func (c *Cursor) Bytes() int64 {
	return int64(c.table.len())*entryBytes + int64(len(c.groups.byHash))*groupBytes
}

// Shrink frees the cursor's empty maps, trees and queues.
func (c *Cursor) Shrink() {
	if len(c.table.out) == 0 {
		c.table.out = nil
	}
	if len(c.groups.byHash) == 0 {
		c.groups.byHash = nil
	}
	if c.table.len() == 0 {
		c.index = index{}
		c.outcomes.shrink()
	}
}
