package leader

import (
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// dispatcher holds the cursors, steps their cores in turn, and carries out the actions that they return. Package dispatch
// has the rules.
//
// A cursor that may have something to do is in the ready queue. Code that passes an event to a core must call wake.
//
// Periodic work visits only the active cursors. A cursor becomes active when it is woken, and stays so until releaseIdle
// finds it idle. That work only reports and frees memory: no delivery or expiry depends on it.
type dispatcher struct {
	*env
	reads    *readAhead
	notifier *statusNotifier
	marks    *markWriter
	timers   wakeTimers

	maybeResume func(sub uint64) // see limiter.Limiter.MaybeResume
	lastValues  *lastvalue.Table

	cursors   map[uint64]*cursor // by subscription
	active    map[*cursor]struct{}
	ready     queue.Fair[string, *cursor] // by payer, so that one user's many subscriptions do not stall the others (G15)
	paused    map[*cursor]struct{}        // paused until a certain time
	retry     map[*cursor]struct{}        // woken by the next tick, after a failed read or for lack of memory
	needClock map[*cursor]struct{}        // have a delayed message that is due once any command is applied
	locks     lockTable
	pool      dispatch.Pool

	appliedTime int64         // of the last command; a copy, because the state machine is locked during Apply
	work        time.Duration // of this step, apart from sending; an estimate
	described   dispatch.Message
	scratch     rpc.Deliver

	evicted   bool                        // the last batch has stopped a cursor, which has not been served since
	disposals queue.Ring[pendingDisposal] // for the next batch to drop or move
}

// pendingDisposal is a message that a core has withheld because it has expired or failed too often.
type pendingDisposal struct {
	cursor *cursor
	seq    uint64
}

func newDispatcher(e *env, notifier *statusNotifier) *dispatcher {
	d := &dispatcher{
		env: e, notifier: notifier, cursors: map[uint64]*cursor{}, locks: lockTable{}, appliedTime: e.machine.Time(),
		active: map[*cursor]struct{}{}, paused: map[*cursor]struct{}{}, retry: map[*cursor]struct{}{}, needClock: map[*cursor]struct{}{},
	}
	d.reads = &readAhead{
		env: e, wake: d.wake, retryLater: d.retryLater, pacer: replay.NewPacer(e.epoch, e.reader), buffered: map[*cursor]struct{}{},
	}
	d.marks = &markWriter{env: e, wake: d.wake}
	d.timers = wakeTimers{clock: e.cfg.Raft, wake: d.wake, waiting: map[*cursor]struct{}{}}
	return d
}

// find returns a subscription's cursor, or nil if none has been opened in this epoch.
func (d *dispatcher) find(sub uint64) *cursor { return d.cursors[sub] }

// isLive reports whether c's subscription still exists.
func (d *dispatcher) isLive(c *cursor) bool { return d.cursors[c.sub] == c }

// coreOf returns a cursor's core, after telling it the time and the other conditions.
func (d *dispatcher) coreOf(c *cursor) *dispatch.Cursor {
	c.core.Set(dispatch.Conditions{
		Now: d.cfg.Raft.Now(), Applied: d.appliedTime, Mark: c.sendLimit(c.highWaterMark),
		Paused: inspect.PauseEnd(d.cfg.Raft, c.status) != 0, MayGrow: c.charge.MayGrow, MayOvertake: c.charge.MayOvertake,
	})
	return c.core
}

// sendLimit returns the highest seq that may be sent now. That is the given mark, except that the newest message waits
// for drops that are about to be committed. Other messages do not wait for those, but one has to carry their gap report (G6).
func (c *cursor) sendLimit(mark uint64) uint64 {
	if c.pendingDisposals > 0 || c.dropping {
		return min(mark, max(min(c.feed.head, c.end), 1)-1)
	}
	return mark
}

// takeDisposal removes the oldest dead message from the queue.
func (d *dispatcher) takeDisposal() pendingDisposal {
	disposal := d.disposals.Pop()
	disposal.cursor.pendingDisposals--
	d.wake(disposal.cursor)
	return disposal
}

// wake queues a cursor that may have something to do.
func (d *dispatcher) wake(c *cursor) {
	if !c.ready {
		c.ready = true
		d.ready.Push(c.payer, c)
		d.markActive(c)
	}
}

// markActive includes a cursor in the periodic work.
func (d *dispatcher) markActive(c *cursor) {
	if !c.active && d.isLive(c) {
		c.active = true
		d.active[c] = struct{}{}
	}
}

// changed wakes a cursor whose state has changed, and schedules a status update for its subscribers.
func (d *dispatcher) changed(c *cursor) {
	d.notifier.markDirty(c.feed)
	d.wake(c)
}

func (d *dispatcher) retryLater(c *cursor) { d.retry[c] = struct{}{} }

// tick wakes the cursors whose pause has ended, and those that retry.
func (d *dispatcher) tick() {
	for c := range d.paused {
		if inspect.PauseEnd(d.cfg.Raft, c.status) == 0 || !d.isLive(c) {
			delete(d.paused, c)
			d.changed(c)
		}
	}
	for c := range d.retry {
		d.wake(c)
	}
	clear(d.retry)
	d.shed()
}

// charge charges the DispatchBudget for what a cursor holds now, which decides whether it may grow.
func (d *dispatcher) charge(c *cursor) {
	d.cfg.DispatchBudget.Update(&c.charge, c.payer, c.core.Bytes()+c.backlog.finder.Bytes())
	if finder := c.backlog.finder; !c.charge.MayOvertake && finder.Bytes() > 0 {
		// Without the pause, the same search would take the freed memory again before the scan could use it (G14).
		finder.Release()
		finder.Pause(d.epoch.Now())
		d.cfg.DispatchBudget.Update(&c.charge, c.payer, c.core.Bytes())
	}
}

// maxShedMessages bounds the messages that one tick looks at to shed them, and so its time to a few milliseconds.
const maxShedMessages = 16 << 10

// shed takes memory from the large cursors while the DispatchBudget is tight, so that all keep their shares.
func (d *dispatcher) shed() {
	budget := d.cfg.DispatchBudget
	left := maxShedMessages
	for c := range d.active {
		if left == 0 || !budget.NeedsShedding() {
			return
		}
		excess := budget.Excess(&c.charge, c.payer)
		if excess <= 0 {
			continue
		}
		entries := c.core.Len()
		left -= d.coreOf(c).Shed(excess, left)
		if c.core.Len() < entries {
			// The scan has to return to the shed messages, so the messages that were read ahead are of no use.
			d.reads.discard(c)
			d.charge(c)
			d.wake(c)
		}
	}
}

// needsBatch reports whether a cursor waits for a batch that nothing else would start.
func (d *dispatcher) needsBatch() bool {
	return len(d.marks.wanted)+d.disposals.Len()+len(d.needClock) > 0
}

// setCredit handles a link's flow state.
func (d *dispatcher) setCredit(s *session, m *pb.Credit) {
	l := s.links.byKey[linkKey{m.Sub, m.Gen}]
	if l == nil || l.implicit {
		return // the link has ended, and the client is about to learn that
	}
	l.creditLimit = m.Limit
	l.deferred = m.Deferred
	l.drain = m.Drain
	if l.state == linkAttached {
		d.passCredit(l)
	}
}

// passCredit tells the core the credit of an attached link.
func (d *dispatcher) passCredit(l *link) {
	d.coreOf(l.cursor).SetCredit(l.member.consumer, l.creditLimit-min(l.sent, l.creditLimit), l.drain)
	l.member.consumer.SetDeferredCredit(l.deferred)
	d.wake(l.cursor)
}

// raiseWindow raises a session's delivery window and wakes the links that waited for it, in order.
func (d *dispatcher) raiseWindow(s *session, m *pb.DeliveryWindow) {
	window := shard.Totals{Messages: m.Deliveries, Bytes: m.Bytes}
	if s.links.window.Covers(window) {
		return
	}
	s.links.window = window
	stalled := s.links.stalled
	s.links.stalled = nil
	for _, l := range stalled {
		l.stalled = false
		if l.state == linkAttached {
			l.cursor.core.Unstall(l.member.consumer)
			d.wake(l.cursor)
		}
	}
}

// feedGrew wakes the cursors that waited for a new message in t.
func (d *dispatcher) feedGrew(t *feed) {
	d.notifier.markDirty(t)
	if len(t.dispatch.waiters) > 0 {
		d.reads.pacer.RecordLiveTraffic()
	}
	for _, c := range t.dispatch.waiters {
		c.atHead = false
		d.wake(c)
	}
	t.dispatch.waiters = queue.Emptied(t.dispatch.waiters)
}

// waitAtHead makes the next message of c's topic wake c.
func (d *dispatcher) waitAtHead(c *cursor) {
	if c.atHead {
		return
	}
	c.atHead = true
	t := &c.feed.dispatch
	if len(t.waiters) == 0 || c.highWaterMark < t.minMark {
		t.minMark = c.highWaterMark
	}
	t.waiters = append(t.waiters, c)
}

// A cursor gets one quantum before the next cursor is served, and all cursors together get one step before the loop checks
// its inbox. So a long replay or search delays neither other consumers nor publishers.
const (
	maxQuantumMessages = 64
	maxQuantumBytes    = 128 << 10
	maxQuantumWork     = 500 * time.Microsecond
	maxStepMessages    = 2048
	maxStepBytes       = 2 << 20
	maxStepWork        = 5 * time.Millisecond
	// actionWork is the estimated time of an action that sends nothing.
	actionWork = 2 * time.Microsecond
	// recordWork is the estimated time in which a search for urgent messages reads one cached record.
	recordWork = 200 * time.Nanosecond
	// visitWork is the estimated time in which a core tells one consumer of a message.
	visitWork = 20 * time.Nanosecond
)

// run serves the ready cursors for one step and reports whether any are still ready.
func (d *dispatcher) run() bool {
	d.timers.fire()
	var sent shard.Totals
	d.work = 0
	for !d.ready.IsEmpty() && d.work < maxStepWork && sent.Messages < maxStepMessages && sent.Bytes < maxStepBytes {
		c := d.ready.Pop()
		quantum, more := d.serve(c) // while c.ready is set, so that its own reads do not take its buffers
		d.reads.cancelAdmission(c)
		sent = sent.Add(quantum)
		c.ready = more
		if more {
			d.ready.Push(c.payer, c)
		} else {
			d.reads.yield(c)
		}
	}
	d.reads.admitWaiters()
	return !d.ready.IsEmpty()
}

// serve steps a cursor for one quantum. more reports that the quantum was used up.
func (d *dispatcher) serve(c *cursor) (sent shard.Totals, more bool) {
	if !d.isLive(c) {
		return sent, false
	}
	d.charge(c)
	if c.evicting || c.fenced || c.interruptThrough != 0 {
		// A command is about to evict messages, seek, or remove a holder and interrupt its deliveries. That
		// changes which messages may be sent, or their counts. The cursor is woken once the command is applied.
		c.waitsFor = dispatch.WaitCommit
		return sent, false
	}
	if d.lastValues.IsLoading(c.sub) {
		// Any message may turn out to be superseded.
		c.waitsFor = dispatch.WaitRead
		return sent, false
	}
	defer d.charge(c)
	core := d.coreOf(c)
	if c.end != noEnd {
		// The subscription is suspended, and new credit may have left fewer messages that count toward its limit.
		d.maybeResume(c.sub)
	}
	workLimit := d.work + maxQuantumWork
	for sent.Messages < maxQuantumMessages && sent.Bytes < maxQuantumBytes && d.work < workLimit {
		a := core.Step()
		if a.Kind == dispatch.Send {
			sent = sent.Add(d.deliver(c, memberOf(a.Consumer).link, a.Entry))
		} else {
			d.work += actionWork
			d.act(c, &a)
		}
		c.backlog.endStep()
		d.work += time.Duration(core.TakeVisits()) * visitWork
		if a.Kind == dispatch.Wait {
			return sent, false
		}
	}
	return sent, true
}

// act carries out an action other than Send.
func (d *dispatcher) act(c *cursor, a *dispatch.Action) {
	switch a.Kind {
	case dispatch.Wait:
		d.await(c, a)
	case dispatch.Filed:
		d.reads.cacheIfRoom(c, c.backlog.scanned)
	case dispatch.Dispose:
		d.disposals.Push(pendingDisposal{c, a.Entry.Seq})
		c.pendingDisposals++
		d.coreOf(c) // its sendLimit has changed
	case dispatch.ReadWaiting:
		d.reads.readWaiting(c, waitingRead{seqs: a.Seqs, wanted: a.Seq})
	case dispatch.Drained:
		if l := memberOf(a.Consumer).link; l != nil {
			// A drain uses up the remaining credit (AMQP 2.6.7).
			l.sent = l.creditLimit
			l.session.Send(&pb.Drained{Sub: l.sub, Gen: l.gen, Limit: l.creditLimit})
		}
	case dispatch.RoleChanged:
		d.notifier.roleChanged(c, memberOf(a.Consumer))
	}
}

// await arranges for c to be woken when its wait ends. Credit and outcomes wake it anyway.
func (d *dispatcher) await(c *cursor, a *dispatch.Action) {
	c.waitsFor = a.Reason
	switch a.Reason {
	case dispatch.WaitMessage:
		// A suspended subscription gets no new messages. cursorPort.Resumed wakes it.
		if c.end == noEnd {
			d.waitAtHead(c)
		}
	case dispatch.WaitRead:
		d.reads.requestNew(c)
	case dispatch.WaitMark:
		// The core may also be waiting at a lower sendLimit, which ends without a new mark.
		if e := a.Entry; e.Seq > c.markOf(e.Priority) {
			d.marks.request(c, e.Priority, e.Seq)
		}
	case dispatch.WaitMemory, dispatch.WaitFind:
		d.retryLater(c) // other cursors may make room, and the wait for a search also ends by time
	case dispatch.WaitResume:
		// A pause with a duration ends without a command, so tick has to watch it.
		if c.status.Paused != rpc.UntilResumed {
			d.paused[c] = struct{}{}
		}
	}
	if a.WakeAt != 0 {
		d.timers.set(c, a.WakeAt)
	}
	if a.NeedsCommand {
		d.needClock[c] = struct{}{}
	}
}

// deliver sends a message, and returns what it takes of the session's window.
func (d *dispatcher) deliver(c *cursor, l *link, e *dispatch.Entry) shard.Totals {
	m := c.backlog.message(e.Seq)
	c.maxSent = max(c.maxSent, m.Seq)
	e.SentAt = d.epoch.Now().UnixMilli()

	out := &d.scratch
	*out = rpc.Deliver{
		Sub: l.sub, Gen: l.gen, Seq: m.Seq, Attempts: e.Attempts, Redelivered: e.Redelivered,
		Time: d.cfg.Raft.Timeline().Wall(m.Time), Address: c.feed.deliveredAddress(m), Payload: m.Payload, TailSize: m.TailSize,
		Bucket: c.core.Bucket(e), PayloadID: c.payloadID(m, m.Payload),
		Annotations: m.DeliveredAnnotations(), AgeMS: m.DeliveredAge(d.cfg.Raft),
	}
	if e.Redelivered {
		out.Interrupted = d.machine.Interruptions(c.sub, m.Seq, e.Priority)
	}
	if m.Copy != nil {
		// The original may have been processed (G4). JMS recognizes that only by the delivery-count.
		out.Redelivered = true
		out.Interrupted++
	}
	if c.forwards {
		out.Stamp = new(d.machine.Stamp(c.sub))
		out.Stamp.Number = m.After.Messages
		out.Stamp.Link = l.gen // the machine may have applied the attach of its successor
		out.Stamp.Size = uint64(len(m.Payload)) + m.TailSize
		out.Stamp.Checksum = m.Checksum()
		out.Stamp.Unsettled = uint64(c.core.Unsettled())
	}
	if c.expiryChecked {
		// The limiter has checked the oldest message that was not in flight. That may now be another one.
		c.expiryChecked = false
		d.machine.Expiries.FrontMoved(c.sub)
	}
	out.Gap, e.GapTicket = c.gaps.Send(func() (shard.Cursor, bool) { return d.machine.Cursor(c.sub) })
	size := shard.Totals{Messages: 1, Bytes: uint64(len(out.Payload) + len(out.Annotations))}
	l.sent++
	l.session.links.sent = l.session.links.sent.Add(size)
	l.session.Send(out)
	d.metrics.Delivered(e.Redelivered)

	d.reads.sent(c, e.Seq)
	d.marks.sent(c, e)
	c.backlog.finder.Sent()
	d.lastValues.Sent(c.sub, e.Seq)
	return size
}

// returned must be called for a delivery that comes back from its consumer.
func (d *dispatcher) returned(c *cursor, e *dispatch.Entry) {
	c.gaps.Returned(&e.GapTicket)
	d.recheckExpiry(c, e)
}

// recheckExpiry schedules a check for a message that is no longer in flight, because the expiry scan skips those that are.
func (d *dispatcher) recheckExpiry(c *cursor, e *dispatch.Entry) {
	if e.Expiry() != (shard.Expiry{}) {
		d.machine.Expiries.FrontMoved(c.sub)
	}
}
