package dispatch

import (
	"cmp"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Backlog answers a cursor's questions from what the caller has in memory. Its methods must neither block nor call the
// cursor.
type Backlog interface {
	// After returns the first message after seq, whose payload must be in memory. It may be a settled one. The result is
	// valid until the next call. m is nil if there is no message (atEnd), or if it has to be read.
	After(seq uint64) (m *Message, atEnd bool)
	// NextAt is like After for the messages with priority p and no group, but needs no payload. If the result is not known
	// yet, it starts a search. No priority needs the messages up to scanned. The result of After stays valid.
	// It also reports atEnd if the cursor must not wait for the search. A later call may then return a message.
	NextAt(p shard.Priority, after, scanned uint64) (m *Message, atEnd bool)
	// HasPriorityMark reports whether the high-water mark of its priority lets a message pass Conditions.Mark.
	HasPriorityMark(m *Message) bool
	// History returns what has happened to a message. It is asked only if anything may have.
	History(m *Message) History
	// IsLoaded reports whether the payload of a waiting message is in memory.
	IsLoaded(seq uint64) bool
	// Selects reports whether the selector of x matches a message that is in memory.
	Selects(x *Consumer, seq uint64) bool
	// IsExpired reports whether the TTL or the absolute expiry time of a message has passed.
	IsExpired(m *Message) bool
	// InDoubtUntil returns 0 unless a message has expired by a clock that may be wrong. Then it returns the time from which
	// IsExpired is true in any case. If the doubt ends before that, the caller must call Rescan.
	InDoubtUntil(m *Message) int64
	// IsLocked reports whether a transaction may settle a message. If so, the caller must call Unlock or Remove later.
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

// Start says where a cursor begins to scan.
type Start struct {
	// Floor is the position up to which every message is settled.
	Floor shard.Position
	// MaybeSeen is the seq up to which an earlier leader may have sent messages of any priority.
	MaybeSeen uint64
	// LastHistory is a seq after which no message has a History: none is settled, or may have been sent.
	LastHistory uint64
}

// Conditions are the facts that change without an event. Times are elapsed milliseconds on the Raft group's clock.
type Conditions struct {
	Now int64
	// Applied is the time of the last command that was applied. A delayed message is due by this time, and not by Now. So a
	// new leader knows that a message with a later delivery time was never sent, and need not flag it as redelivered (G4).
	Applied int64
	// Mark is the committed high-water mark. No message after it is sent, unless Backlog.HasPriorityMark.
	Mark uint64
	// Paused stops all sending.
	Paused bool
	// MayGrow is false while the cursor has more than its share of memory. The scan then stops, but the waiting messages and
	// the oldest one are still sent.
	MayGrow bool
	// MayOvertake is false while there is no memory to send messages ahead of the scan. It implies MayGrow.
	MayOvertake bool
}

// A Cursor is the dispatch state of one subscription under one leader. It is not safe for concurrent use.
type Cursor struct {
	backlog   Backlog
	pool      *Pool
	exclusive bool
	limits    model.Limits

	// The Conditions.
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

	// reconciled is false until all routers have reported what they hold. Until then the messages up to Start.MaybeSeen
	// must wait, so table.next stays at the floor, and a provisional scan sends the later ones that are in no group.
	reconciled      bool
	provisionalNext uint64 // where the provisional scan continues

	unparking        bool  // the parked entries have to be offered to a new consumer
	nextDemotionEnd  int64 // when a demotion may end; 0 if none does
	nextIsolationEnd int64 // when a trial may end; 0 if none does
	repeatedlyFailed int   // the entries with failedRepeatedly; see immediateRetryMaxMessages
	visits           int   // see TakeVisits
}

// New returns a cursor without consumers that is not yet reconciled.
func New(cfg Config) *Cursor {
	c := &Cursor{backlog: cfg.Backlog, pool: cfg.Pool, exclusive: cfg.Exclusive}
	c.SetLimits(cfg.Limits)
	c.Reset(cfg.Start, nil)
	return c
}

// Reset forgets all entries and starts the scan again, as after a seek. It calls removed like [Cursor.Remove].
func (c *Cursor) Reset(start Start, removed func(*Entry)) {
	c.discardWithin([]shard.Range{{Through: math.MaxUint64}}, removed)
	c.table = table{next: start.Floor}
	c.index = index{}
	c.provisionalNext = max(start.Floor.Seq, start.MaybeSeen)
	c.marks = scanMarks{historyThrough: start.LastHistory}
	c.lanes.restart()
}

// Set updates the conditions. Call it before any other method whenever they may have changed.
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

// Share makes an exclusive cursor shared. Its consumer keeps its deliveries.
func (c *Cursor) Share() {
	c.exclusive = false
	c.SetLimits(c.limits)
}

// regroup rebuilds the groups if the limits change which messages belong together.
func (c *Cursor) regroup() {
	ordered := c.exclusive || c.limits.MaxActiveConsumers == 1
	if ordered == c.groups.ordered {
		return
	}
	// Rescan takes the waiting messages out of their groups, and the scan files them into the new ones. Only the
	// entries that are out have to be moved here.
	c.Rescan()
	var members []*Entry
	for e := range c.Out {
		e.group = nil
		e.isBlocker = false
		// A Withheld entry is about to be dropped or dead-lettered, and holds no group.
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
		// Repeat for the new group what deliverTo, Settle and lock have counted in the old one.
		if e.consumer != nil {
			g.sent(e, c.now)
		}
		if e.State == Settling {
			g.releaseBlocker(e)
		}
		mayReturn := e.State == Locked || (e.State == Settling && e.Outcome.Result == Returned)
		if mayReturn {
			g.undecided++
		}
	}
}

// Rescan makes the scan file all waiting messages again, because their delivery or expiry times have changed.
func (c *Cursor) Rescan() {
	c.lanes.restart()
	c.marks.beginRescan(c.table.next.Seq)
	if _, first, ok := c.table.waiting.Min(); ok {
		c.table.moveNext(shard.Position{Seq: first.Seq - 1, Totals: first.Before})
	}
	// All waiting entries now lie ahead. scanKnown files those that are in no list.
	c.table.ahead.Scan(func(_ uint64, e *Entry) bool {
		if e.State == Waiting {
			c.detach(e)
			c.groups.leave(e)
		}
		return true
	})
}

// Reconciled records that all routers have reported the deliveries that they hold. It may be called again.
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

// Track returns the entry of an unsettled message. If it has none, it gets one that is Waiting.
func (c *Cursor) Track(m *Message) *Entry {
	e := c.table.find(m.Seq)
	if e != nil {
		return e
	}
	history := c.backlog.History(m)
	e = c.newEntry(m, &history)
	if e.isAhead {
		c.table.insert(e) // a router that has not reported yet may have it, so it is left to the scan
	} else {
		c.putBack(e)
	}
	return e
}

// Adopt records that x holds a Waiting message. An earlier leader has sent it, or the router of x was taken for dead.
func (c *Cursor) Adopt(x *Consumer, e *Entry) {
	e.Redelivered = true
	c.deliverTo(x, e)
}

// Refuse records that x has declared a message undeliverable under an earlier leader.
func (c *Cursor) Refuse(x *Consumer, e *Entry) {
	e.refuse(x)
	c.refresh(e.group) // others may take what the owner refuses
}

// Withhold keeps a message from all consumers, until [Cursor.Remove] or [Cursor.Release] is called for it. If a consumer has
// the message, its outcome no longer counts.
func (c *Cursor) Withhold(e *Entry) {
	if e.consumer != nil {
		e.Redelivered = true
	}
	if e.State == Settling {
		// It may be released and get a new outcome, which Committed must not take for the one that was proposed.
		c.outcomes.withdraw(e)
	}
	c.withhold(e)
}

// Release makes a Withheld or Locked message Waiting again.
func (c *Cursor) Release(e *Entry) { c.putBack(e) }

// Remove forgets the messages in ranges, which have left the backlog without an outcome that the cursor has proposed. It
// sorts the ranges, and calls removed for each entry in them, which still has its last state. removed may be nil.
func (c *Cursor) Remove(ranges []shard.Range, removed func(*Entry)) {
	slices.SortFunc(ranges, func(a, b shard.Range) int { return cmp.Compare(a.From, b.From) })
	c.discardWithin(ranges, removed)
	for _, r := range ranges {
		switch next := c.table.next.Seq; {
		case r.Through <= next:
			// The scan has passed the range.
		case r.From <= next+1:
			// The scan is within the range or just before it, so it can skip the range without reading it.
			c.table.moveNext(shard.Position{Seq: r.Through, Totals: r.After})
		}
		// Even so, the provisional scan or a rescan may still reach these messages.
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
	// From the last to the first, or each message of a group would be offered just before it is discarded.
	for _, e := range slices.Backward(entries) {
		c.discard(e)
	}
}

// The approximate heap sizes of an entry with its slots in the table and the index, and of a group with its slot.
const (
	entryBytes = 232
	groupBytes = 160
)

// Bytes returns the approximate memory that the cursor's entries and groups use.
func (c *Cursor) Bytes() int64 {
	return int64(c.table.len())*entryBytes + int64(len(c.groups.byHash))*groupBytes
}

// Shrink frees the memory that only entries which are gone have needed.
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
