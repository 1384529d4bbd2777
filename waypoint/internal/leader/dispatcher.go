package leader

import (
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/inspect"
	"github.com/posthouse/posthouse/waypoint/internal/leader/lastvalue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/replay"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// dispatcher sends the stored messages to the consumers. A cursor is the leader's in-memory state of one subscription. Each
// cursor has a core (a dispatch.Cursor), which decides which consumer gets which message but does no I/O. The dispatcher calls
// Step on the cores in turn, and carries out the actions that they return. The package's Terms define the other words, such as
// feed, batch and high-water mark.
//
// A cursor that may have something to do is in the ready queue. Code that passes an event to a core must call dispatcher.wake,
// which adds the cursor to that queue.
//
// Periodic work visits only the active cursors. Waking a cursor makes it active, and the cursor stays active until releaseIdle
// finds it idle. Periodic work only reports state and frees memory, so no delivery or expiry depends on cursor.active.
type dispatcher struct {
	*env
	reads    *readAhead
	notifier *statusNotifier
	marks    *markWriter
	timers   wakeTimers
	hold     batch.Hold

	// maybeResume makes the next batch check whether a suspended (full) subscription can take new messages again.
	maybeResume func(sub uint64)
	lastValues  *lastvalue.Table

	cursors map[uint64]*cursor // by subscription
	active  map[*cursor]struct{}
	// ready serves the users in turn, so that one user's many subscriptions do not stall other users (G15).
	ready  queue.Fair[string, *cursor]
	paused map[*cursor]struct{} // cursors whose pause has an end time
	retry  map[*cursor]struct{} // cursors for the next tick to wake, after a failed read or for lack of memory
	// needClock has the cursors with a delayed message that is due by the current time, but cannot be sent until appliedTime has
	// reached the delivery time too. Any command advances appliedTime, so needsBatch asks for a batch on their behalf.
	needClock map[*cursor]struct{}
	locks     lockTable
	pool      dispatch.Pool

	// appliedTime is the time of the last applied command. It is a copy, because asking the state machine would block while a
	// command is being applied.
	appliedTime int64
	work        time.Duration // the estimated time that the current call of run has taken, excluding sends
	described   dispatch.Message
	scratch     rpc.Deliver

	// evicted is set if the last batch evicted messages from a cursor that has links. Such a cursor sends nothing during the
	// eviction, so leaderState.Step calls run before it proposes the next batch, which might stop the cursor again.
	evicted   bool
	disposals queue.Ring[pendingDisposal] // messages for the next batch to drop or move
}

// pendingDisposal is a message that has expired or failed too often. The core withholds the message until a batch drops or moves
// it.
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

// find returns a subscription's cursor, or nil if the cursor has not been opened in this epoch.
func (d *dispatcher) find(sub uint64) *cursor { return d.cursors[sub] }

// isLive reports whether c's subscription still exists.
func (d *dispatcher) isLive(c *cursor) bool { return d.cursors[c.sub] == c }

// coreOf returns a cursor's core, after updating the core's time and other dispatch.Conditions.
func (d *dispatcher) coreOf(c *cursor) *dispatch.Cursor {
	c.core.Set(dispatch.Conditions{
		Now: d.cfg.Raft.Now(), Applied: d.appliedTime, Mark: c.sendLimit(c.highWaterMark),
		Paused: inspect.PauseEnd(d.cfg.Raft, c.status) != 0, MayGrow: c.charge.MayGrow, MayOvertake: c.charge.MayOvertake,
	})
	return c.core
}

// sendLimit returns the highest seq that may be sent now, which is normally the given high-water mark.
//
// A consumer learns of dropped messages from a gap report, which is attached to a later delivery (G6). So while drops are waiting
// to be committed, the backlog's newest message is held back. Otherwise no delivery might be left to carry the report.
func (c *cursor) sendLimit(mark uint64) uint64 {
	if c.pendingDisposals > 0 || c.dropping {
		return min(mark, max(min(c.feed.head, c.end), 1)-1)
	}
	return mark
}

// takeDisposal removes and returns the oldest pending disposal.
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

// changed wakes a cursor whose state has changed, and schedules a status update for the subscribers.
func (d *dispatcher) changed(c *cursor) {
	d.notifier.markDirty(c.feed)
	d.wake(c)
}

func (d *dispatcher) retryLater(c *cursor) { d.retry[c] = struct{}{} }

// tick wakes the cursors whose pause has ended and the cursors in d.retry, and then frees memory if the DispatchBudget is nearly
// full.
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

// charge charges the DispatchBudget for the memory that c currently holds. The budget then decides whether c may grow.
func (d *dispatcher) charge(c *cursor) {
	d.cfg.DispatchBudget.Update(&c.charge, c.payer, c.core.Bytes()+c.backlog.finder.Bytes())
	if finder := c.backlog.finder; !c.charge.MayOvertake && finder.Bytes() > 0 {
		// The budget has no memory for letting high-priority messages overtake, so free the memory of the finder, which searches
		// ahead in the backlog for such messages. Pause the finder too, or it would take the memory back before the core could
		// use it to send messages in order (G14).
		finder.Release()
		finder.Pause(d.epoch.Now())
		d.cfg.DispatchBudget.Update(&c.charge, c.payer, c.core.Bytes())
	}
}

// maxShedMessages bounds the messages that shed examines in one tick, which limits shed to a few milliseconds.
const maxShedMessages = 16 << 10

// shed frees memory while the DispatchBudget is nearly full, so that every cursor can get its share. The cursors that hold too
// much discard entries (the core's state for individual messages), and later scan those messages again.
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
			// The scan has to go back to the shed messages, so the later messages that were read ahead are of no use now.
			d.reads.discard(c)
			d.charge(c)
			d.wake(c)
		}
	}
}

// needsBatch reports whether a cursor needs a command even if no publish or outcome arrives: to raise its high-water mark, to
// drop or move a message, or to advance appliedTime (see needClock).
func (d *dispatcher) needsBatch() bool {
	return len(d.marks.wanted)+d.disposals.Len()+len(d.needClock) > 0
}

// setCredit handles a link's flow state.
func (d *dispatcher) setCredit(s *session, m *pb.Credit) {
	l := s.links.byKey[linkKey{m.Sub, m.Gen}]
	if l == nil || l.implicit {
		// The link has ended. An implicit link is only a stand-in for an ended link, and gets no deliveries.
		return
	}
	l.creditLimit = m.Limit
	l.deferred = m.Deferred
	l.drain = m.Drain
	if l.acksMayWait && !m.AcksMayWait {
		d.hold.Release()
	}
	l.acksMayWait = m.AcksMayWait
	if l.state == linkAttached {
		d.passCredit(l)
	}
}

// passCredit passes the remaining credit of an attached link to the core.
func (d *dispatcher) passCredit(l *link) {
	d.coreOf(l.cursor).SetCredit(l.member.consumer, l.creditLimit-min(l.sent, l.creditLimit), l.drain)
	l.member.consumer.SetDeferredCredit(l.deferred)
	d.wake(l.cursor)
}

// raiseWindow raises a session's delivery window (the total deliveries that the router accepts), and wakes the links that waited
// for room in the window, in order.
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

// waitAtHead arranges for c to be woken by the next message in c.feed.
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

// The dispatcher time-slices the cursors, so that a long replay or search delays neither other consumers nor publishers. A
// quantum is one cursor's turn. A step is one call of dispatcher.run (not of the core's Step), after which the loop handles
// incoming events. A quantum or a step ends as soon as it reaches its bound on messages, on bytes or on estimated time. For
// example, with messages of 4 KiB, a quantum ends after 32 messages (128 KiB), and a step after 16 quanta (2 MiB).
const (
	maxQuantumMessages = 64
	maxQuantumBytes    = 128 << 10
	maxQuantumWork     = 500 * time.Microsecond
	maxStepMessages    = 2048
	maxStepBytes       = 2 << 20
	maxStepWork        = 5 * time.Millisecond
	// actionWork is the estimated time of an action that sends nothing.
	actionWork = 2 * time.Microsecond
	// recordWork is the estimated time in which the search for high-priority messages reads one cached record.
	recordWork = 200 * time.Nanosecond
	// visitWork is the estimated time in which a core examines one consumer or delivery (see dispatch.Cursor.TakeVisits).
	visitWork = 20 * time.Nanosecond
)

// run serves the ready cursors for one step and reports whether any are still ready.
func (d *dispatcher) run() bool {
	d.timers.fire()
	var sent shard.Totals
	d.work = 0
	for !d.ready.IsEmpty() && d.work < maxStepWork && sent.Messages < maxStepMessages && sent.Bytes < maxStepBytes {
		c := d.ready.Pop()
		// c has left the queue, but c.ready stays set until serve returns. Otherwise readAhead.makeRoom, which discards the
		// buffers of cursors that are not ready, could discard the messages that c is about to send.
		quantum, more := d.serve(c)
		if c.core.TakeWantsCommit() || c.waitsFor == dispatch.WaitMemory {
			d.hold.Release() // the commit frees the entries of the acknowledged messages
		}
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

// serve runs a cursor for one quantum. It returns what was sent, and whether the cursor may have more to send.
func (d *dispatcher) serve(c *cursor) (sent shard.Totals, more bool) {
	if !d.isLive(c) {
		return sent, false
	}
	d.charge(c)
	if c.evicting || c.awaitsCommit || c.interruptThrough != 0 {
		// A command is about to evict messages, seek, or take back a router's deliveries. Each of these changes which messages
		// may be sent, or their delivery counts, so send nothing. The cursor is woken once the command is applied.
		c.waitsFor = dispatch.WaitCommit
		return sent, false
	}
	if d.lastValues.IsLoading(c.sub) {
		// On a last-value subscription, a newer message supersedes older ones with the same key. Send nothing until the index of
		// keys is loaded, because any message may turn out to be superseded.
		c.waitsFor = dispatch.WaitRead
		return sent, false
	}
	defer d.charge(c)
	core := d.coreOf(c)
	if c.end != noEnd {
		// The subscription is suspended because it is full. Messages that the consumers have credit for do not count toward
		// max-messages, so new credit may end the suspension.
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
		d.coreOf(c) // update the core's conditions, because sendLimit has changed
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

// await arranges for c to be woken when the wait ends. Credit and outcomes always wake the cursor, and need no arrangement.
func (d *dispatcher) await(c *cursor, a *dispatch.Action) {
	c.waitsFor = a.Reason
	switch a.Reason {
	case dispatch.WaitMessage:
		// A suspended subscription gets no new messages, so there is no point in waiting for the feed to grow. cursorPort.Resumed
		// wakes the cursor when the suspension ends.
		if c.end == noEnd {
			d.waitAtHead(c)
		}
	case dispatch.WaitRead:
		d.reads.requestNew(c)
	case dispatch.WaitMark:
		// Request a higher high-water mark only if the message lies above the mark. The core also reports WaitMark when sendLimit
		// holds the message back, and a higher mark would not help then.
		if e := a.Entry; e.Seq > c.markOf(e.Priority) {
			d.marks.request(c, e.Priority, e.Seq)
		}
	case dispatch.WaitMemory, dispatch.WaitFind:
		// Let the next tick wake c, because no event does so when other cursors free memory, or when the wait for the search for
		// high-priority messages times out.
		d.retryLater(c)
	case dispatch.WaitResume:
		// A pause with a duration ends without a command, so tick has to poll for the end.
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

// deliver sends a message on l, and returns how much of the session's window the delivery uses.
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
		// An operator has redelivered a dropped message, and m is the copy. A consumer may have processed the original (G4).
		// Raise the delivery-count as well as setting the flag, because JMS clients look only at the count.
		out.Redelivered = true
		out.Interrupted++
	}
	if c.forwards {
		out.Stamp = new(d.machine.Stamp(c.sub))
		out.Stamp.Number = m.After.Messages
		out.Stamp.Link = l.gen // The state machine may already have a newer link's generation.
		out.Stamp.Size = uint64(len(m.Payload)) + m.TailSize
		out.Stamp.Checksum = m.Checksum()
		out.Stamp.Unsettled = uint64(c.core.Unsettled())
	}
	if c.expiryChecked {
		// The limiter's last expiry check looked at the oldest message that was not in flight. After this delivery, a different
		// message may be the oldest, so ask for a new check.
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

// returned must be called when a delivered message goes back to the backlog. If the delivery carried a gap report, the consumer
// has not acknowledged that report, so a later delivery may carry it again. returned also schedules an expiry check.
func (d *dispatcher) returned(c *cursor, e *dispatch.Entry) {
	c.gaps.Returned(&e.GapTicket)
	d.recheckExpiry(c, e)
}

// recheckExpiry schedules an expiry check for a message that is no longer in flight, because the expiry scan skips messages in
// flight.
func (d *dispatcher) recheckExpiry(c *cursor, e *dispatch.Entry) {
	if e.Expiry() != (shard.Expiry{}) {
		d.machine.Expiries.FrontMoved(c.sub)
	}
}
