package leader

import (
	"maps"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Dispatch delivers each subscription's backlog to its links and tracks the deliveries until their outcomes are
// committed. It consists of these types, which share the cursor and link records:
//
//   - dispatcher decides what to send next, and sends it.
//   - readAhead reads backlogs from disk within a memory budget.
//   - delayScheduler returns to messages when their delivery delay has ended.
//   - statusNotifier reports backlog sizes to subscribers.
//   - holderTracker knows which routers may hold deliveries of a shared cursor.
//   - outcomeQueue commits outcomes.
//   - linkManager attaches and detaches links.

// dispatcher holds the cursors and serves them round-robin.
//
// A cursor that can make progress is in the ready queue. Whatever removes the reason for which a cursor is blocked must
// call wake.
type dispatcher struct {
	*env
	reads    *readAhead
	notifier *statusNotifier
	delays   *delayScheduler
	timers   wakeTimers

	cursors map[uint64]*cursor // by subscription
	ready   ring[*cursor]
	paused  map[*cursor]struct{} // paused until a certain time
	retry   map[*cursor]struct{} // woken by the next tick, after a failed read
	locks   lockTable
	scratch rpc.Deliver
	work    time.Duration // of this step, on selectors and delayed messages; an estimate

	deadMessages []deadMessage // for the limiter to drop in the next batch
	needMarks    []*cursor     // need a higher high-water mark
	interrupted  []*cursor     // shared cursors that have lost a router

	proposedMarks  []*cursor // parallel to the command's RaiseHighWaterMark
	proposedFences []*cursor
}

// deadMessage is the next message of a cursor that must not be sent because it has expired or failed too often.
type deadMessage struct {
	cursor *cursor
	at     shard.Range
}

func newDispatcher(e *env, notifier *statusNotifier) *dispatcher {
	d := &dispatcher{
		env: e, notifier: notifier, cursors: map[uint64]*cursor{}, paused: map[*cursor]struct{}{}, retry: map[*cursor]struct{}{},
		locks: lockTable{},
	}
	d.reads = &readAhead{env: e, wake: d.wake, retryLater: d.retryLater, pacer: &replayPacer{env: e}, buffered: map[*cursor]struct{}{}}
	d.delays = &delayScheduler{env: e, dispatcher: d, needClock: map[*cursor]struct{}{}}
	d.timers = wakeTimers{clock: e.cfg.Raft, wake: d.wake, waiting: map[*cursor]struct{}{}}
	return d
}

// find returns a subscription's cursor, or nil if none has been opened in this epoch.
func (d *dispatcher) find(sub uint64) *cursor { return d.cursors[sub] }

// isLive reports whether c's subscription still exists.
func (d *dispatcher) isLive(c *cursor) bool { return d.cursors[c.sub] == c }

// add creates a cursor from the applied state.
func (d *dispatcher) add(cur *shard.Cursor, t *topic) *cursor {
	c := &cursor{sub: cur.Sub, payer: cur.Payer, topic: t, seeks: cur.Seeks}
	d.load(c, cur)
	// The high-water mark is reserved ahead, so it may lie above the last message that an earlier leader had.
	c.maybeSeen, c.maybeSeenAt = min(cur.HighWaterMark, d.inheritedSeq), d.inheritedTime
	d.cursors[c.sub] = c
	return c
}

func (d *dispatcher) remove(c *cursor) {
	d.reads.discard(c)
	d.delays.reset(c)
	delete(d.timers.waiting, c)
	delete(d.cursors, c.sub)
}

// load copies the applied state into c and restarts dispatch at the floor.
func (d *dispatcher) load(c *cursor, cur *shard.Cursor) {
	c.name, c.limits, c.status = cur.Name, cur.Limits, cur.Status
	c.gen, c.highWaterMark = cur.Gen, cur.HighWaterMark
	c.gaps.returnAll()
	c.gaps.update(&cur.Gap)
	c.holder = shard.Holder{}
	for _, h := range cur.Holders {
		if h.Gen == cur.Gen {
			c.holder = h
		}
	}
	c.next, c.maySettle, c.end = cur.Floor.Seq, cur.Floor.Seq, noEnd
	if cur.SuspendCause != 0 {
		c.end = cur.End.Seq
	}
	if n, through := d.machine.OutOfOrder(c.sub); n > 0 {
		c.maySettle = through
	}
	c.markReserve, c.wantedMark, c.replayEnd = minMarkReserve, 0, cur.ReplayEnd
	c.deliveries.filter(func(dl *delivery) bool {
		dl.wasParked = false
		return dl.stage == stageMoving
	})
	c.pendingRedeliveries = 0
	d.delays.reset(c)
	d.reads.discard(c)
	d.machine.Expiries.FrontMoved(c.sub)
}

// wake queues a cursor that may be able to send.
func (d *dispatcher) wake(c *cursor) {
	if c.ready || !c.hasReceiver() {
		return
	}
	c.ready = true
	d.ready.push(c)
}

// changed wakes a cursor whose state has changed, and schedules a status update for its subscribers.
func (d *dispatcher) changed(c *cursor) {
	d.notifier.markDirty(c.topic)
	d.wake(c)
}

func (d *dispatcher) retryLater(c *cursor) { d.retry[c] = struct{}{} }

// tick wakes the cursors whose pause has ended or whose read has failed.
func (d *dispatcher) tick() {
	for c := range d.paused {
		if pauseEnd(d.cfg.Raft, c.status) == 0 || !d.isLive(c) {
			delete(d.paused, c)
			d.changed(c)
		}
	}
	for c := range d.retry {
		d.wake(c)
	}
	clear(d.retry)
}

// releaseIdle frees the delivery tables of the cursors that have no deliveries.
func (d *dispatcher) releaseIdle() {
	for _, c := range d.cursors {
		if c.deliveries.len() == 0 {
			c.deliveries = deliveryTable{}
		}
	}
}

// needsBatch reports whether a cursor is blocked until the next batch.
func (d *dispatcher) needsBatch() bool {
	return len(d.needMarks)+len(d.deadMessages)+len(d.delays.needClock) > 0
}

// setCredit handles a link's flow state.
func (d *dispatcher) setCredit(s *session, m *pb.Credit) {
	l := s.links.byKey[linkKey{m.Sub, m.Gen}]
	if l == nil || l.implicit {
		return // the link has ended, and the client is about to learn that
	}
	l.creditLimit, l.drain = m.Limit, m.Drain
	l.rerank()
	l.completeDrainOnStandby()
	if l.cursor != nil {
		d.wake(l.cursor)
	}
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
		l.rerank()
		if l.state != linkClosed {
			d.wake(l.cursor)
		}
	}
}

// topicGrew wakes the cursors that waited for a new message in t.
func (d *dispatcher) topicGrew(t *topic) {
	d.notifier.markDirty(t)
	if len(t.dispatch.waiters) > 0 {
		d.reads.pacer.sawLive()
	}
	for _, c := range t.dispatch.waiters {
		c.atHead = false
		d.wake(c)
	}
	t.dispatch.waiters = emptied(t.dispatch.waiters)
}

// waitAtHead makes the next message of c's topic wake c.
func (d *dispatcher) waitAtHead(c *cursor) {
	if c.atHead {
		return
	}
	c.atHead = true
	t := &c.topic.dispatch
	if len(t.waiters) == 0 || c.highWaterMark < t.minMark {
		t.minMark = c.highWaterMark
	}
	t.waiters = append(t.waiters, c)
}

// A cursor sends at most one quantum before the next cursor is served, and all cursors together send at most one step
// before the loop checks its inbox. So a long replay delays neither other consumers nor publishers.
const (
	maxQuantumMessages = 64
	maxQuantumBytes    = 128 << 10
	maxStepMessages    = 2048
	maxStepBytes       = 2 << 20
	maxStepWork        = 5 * time.Millisecond
)

// run serves the ready cursors for one step and reports whether any are still ready.
func (d *dispatcher) run() bool {
	d.timers.fire()
	messages, bytes := 0, 0
	d.work = 0
	for d.ready.len() > 0 && d.work < maxStepWork && messages < maxStepMessages && bytes < maxStepBytes {
		c := d.ready.pop()
		c.ready = false
		n, size, more := d.serve(c)
		messages += n
		bytes += size
		if more {
			d.wake(c)
		} else {
			d.reads.yield(c)
		}
	}
	d.reads.admitWaiters()
	return d.ready.len() > 0
}

// blockedReason is why a cursor cannot send its next message.
type blockedReason uint8

const (
	notBlocked         blockedReason = iota
	blockedNoLink                    // no link is attached
	blockedPaused                    // an operator has paused the subscription
	blockedCommit                    // a drop, a failure or an interruption has to be committed first
	blockedOrder                     // an earlier message may be with another link, and has to be settled or returned first
	blockedCredit                    // the link has no credit
	blockedInFlight                  // max-in-flight is reached
	blockedOutOfOrder                // too many messages are settled above the oldest unsettled one
	blockedRead                      // the message has to be read from disk
	blockedDeadMessage               // the message has expired or failed too often, and has to be dropped
	blockedMoves                     // the message has expired, and too many others are being moved already
	blockedLocked                    // a transaction may settle the message
	blockedMark                      // the message lies above the high-water mark
	blockedBackoff                   // the next message of an exclusive cursor waits for its redelivery delay
	blockedDue                       // a delayed message is due, and has to be read
	blockedDelayed                   // the message is delayed, and too many others have been passed over
	blockedSuspended                 // the backlog ends here because the subscription is suspended
	blockedEmpty                     // everything has been dispatched
)

// serve sends up to one quantum to a cursor's links. more reports that the quantum was used up.
func (d *dispatcher) serve(c *cursor) (messages, bytes int, more bool) {
	if c.group != nil {
		c.group.unskipAll()
	}
	for messages < maxQuantumMessages && bytes < maxQuantumBytes && d.work < maxStepWork {
		l := c.nextLink()
		if l != nil && l.member != nil {
			if l.member.probationEnd != 0 {
				d.checkProbation(c, l.member)
			}
			if c.reconciled && c.group.needsShare(l.member) {
				c.group.rebalance(l.member)
			}
		}
		m, dl, reason := d.pick(c, l)
		var bucket uint16
		if reason == notBlocked && c.group != nil && (dl == nil || dl.bucket == 0) {
			if bucket = bucketOf(m.payload); bucket != 0 && !c.reconciled {
				reason = blockedOrder
			}
		}
		switch {
		case (reason == notBlocked || reason == blockedRead) && !l.session.links.hasWindow():
			l.stall() // without reading, because a stalled cursor has to yield what it has read
			if c.group == nil {
				return messages, bytes, false
			}
			l.completeDrain() // other links may take all messages before the window opens
			if !c.hasReceiver() {
				return messages, bytes, false
			}
		case reason != notBlocked:
			if !d.handleBlocked(c, l, &m, reason) {
				return messages, bytes, false
			}
		default:
			messages++
			bytes += m.size()
			if bucket != 0 && d.selects(l, &m) {
				l, dl = d.route(c, l, &m, dl, bucket)
			}
			if l != nil && d.selects(l, &m) {
				d.deliver(c, l, m, dl)
			} else if l != nil {
				d.passUnselected(c, l, &m, dl, bucket)
			}
		}
	}
	return messages, bytes, true
}

// handleBlocked starts whatever unblocks a cursor that cannot send m to l. It returns true if the cursor is shared and
// another link should be tried.
func (d *dispatcher) handleBlocked(c *cursor, l *link, m *message, reason blockedReason) (tryNext bool) {
	switch reason {
	case blockedEmpty, blockedSuspended, blockedBackoff, blockedDelayed:
		if l.drain && (d.backoffEndsSoon(c) || d.delays.awaitsClock(c)) {
			return false // a message is about to be available
		}
		l.completeDrain()
		if c.group != nil && d.skipLink(c, l) {
			return true
		}
		if reason == blockedEmpty {
			d.waitAtHead(c)
		}
	case blockedInFlight, blockedOutOfOrder:
		l.completeDrain()
		if c.group == nil {
			return false
		}
		if l.member.heapIndex == 0 && c.hasReceiver() {
			return true // l was first only because it was draining
		}
		// Another link may take a message that is undeliverable to l, which lets the floor advance.
		return reason == blockedOutOfOrder && d.skipLink(c, l)
	case blockedPaused, blockedLocked, blockedOrder:
		for l := c.nextLink(); l != nil && l.drain; l = c.nextLink() {
			l.completeDrain()
		}
		if reason == blockedPaused && c.status.Paused != rpc.UntilResumed {
			d.paused[c] = struct{}{}
		}
	case blockedDeadMessage:
		c.atDeadMessage = true
		d.deadMessages = append(d.deadMessages, deadMessage{c, m.asRange()})
	case blockedMark:
		d.requestMark(c, m.seq)
	case blockedRead:
		d.reads.request(c)
	case blockedDue:
		d.delays.readDue(c)
	}
	return false
}

// skipLink is called when a shared cursor has nothing for l. It reports whether another link should be tried, because a
// waiting message may be deliverable to that link or because that link is draining.
func (d *dispatcher) skipLink(c *cursor, l *link) bool {
	if c.deliveries.count(stageWaiting) == 0 {
		return len(c.group.ready) > 0 && c.group.first().drain
	}
	if l.member.heapIndex > 0 {
		c.group.skip(l.member)
		d.waitAtHead(c) // l still takes new messages
	}
	return len(c.group.ready) > 0
}

// pick returns the next message for l, which may be nil, and its delivery if it is a redelivery. If the message cannot
// be sent, pick returns the reason; the message is then valid only for blockedDeadMessage and blockedMark.
func (d *dispatcher) pick(c *cursor, l *link) (message, *delivery, blockedReason) {
	switch unsettled := c.deliveries.count(stageSent); {
	case l == nil && c.group != nil && c.group.links > 0:
		return message{}, nil, blockedCredit
	case l == nil || l.state != linkAttached:
		return message{}, nil, blockedNoLink
	case pauseEnd(d.cfg.Raft, c.status) != 0:
		return message{}, nil, blockedPaused
	case c.dropping || c.atDeadMessage || c.fenced || c.interruptThrough != 0:
		return message{}, nil, blockedCommit
	case c.pendingRedeliveries > 0 && (c.group == nil || c.hasSingleActive()):
		// New messages must not overtake the redelivery. Competing links have no order to preserve, except within groups.
		return message{}, nil, blockedCommit
	case c.hasSingleActive() && (!c.reconciled || c.deliveries.unacked() > l.member.owned):
		return message{}, nil, blockedOrder
	case l.sent >= l.creditLimit:
		l.drain = false // using up the credit completes a drain
		return message{}, nil, blockedCredit
	case unsettled >= c.maxInFlight() || l.member != nil && c.hasFairShare(l.member):
		return message{}, nil, blockedInFlight
	}

	if len(c.backoff.until) > 0 {
		d.expireBackoff(c)
	}
	if reason := d.awaitRedelivery(c); reason != notBlocked {
		return message{}, nil, reason
	}
	var dl *delivery
	if l.member != nil {
		dl = c.group.firstWaitingFor(c, l.member)
	} else {
		dl = c.deliveries.firstWaiting()
	}
	if dl == nil {
		m, reason := d.pickNew(c)
		return m, nil, reason
	}
	if dl.seq > c.next && (dl.bucket != 0 || c.hasSingleActive()) {
		// An earlier leader sent it, and may have had earlier messages returned that dispatch has not reached yet.
		if m, reason := d.pickNew(c); c.next < dl.seq {
			return m, nil, reason
		}
	}
	if d.locks.has(c.sub, dl.seq) {
		return message{}, nil, blockedLocked
	}
	if c.backoff.holds(dl.seq) {
		return message{}, nil, blockedBackoff
	}
	m := d.reads.redelivery(c, dl.seq)
	if m == nil {
		return message{}, nil, blockedRead
	}
	switch expired := d.expired(m); {
	case expired && tooManyExpiring(d.cfg, c):
		return message{}, nil, blockedMoves
	case expired || d.exhausted(c, dl.seq, 0):
		return *m, dl, blockedDeadMessage
	case dl.seq > c.highWaterMark: // it was delayed, or a failed requeue has left it waiting, without ever being dispatched
		return *m, dl, blockedMark
	}
	return *m, dl, notBlocked
}

// pickNew is pick for the messages that have no delivery: delayed ones that are due, and then those after c.next.
func (d *dispatcher) pickNew(c *cursor) (message, blockedReason) {
	if d.delays.hasDue(c) {
		if c.deliveries.len() >= c.maxTracked() {
			return message{}, blockedOutOfOrder
		}
		return message{}, blockedDue
	}
	for c.next < c.topic.head {
		m, emptyThrough := d.reads.next(c)
		if m == nil {
			if emptyThrough == 0 {
				return message{}, blockedRead
			}
			c.next = emptyThrough
			continue
		}
		if m.seq > c.end {
			break
		}
		if c.deliveries.find(m.seq) != nil || m.seq <= c.maySettle && d.machine.IsSettled(c.sub, m.seq) {
			c.next = m.seq
			continue
		}
		if d.delays.isEarly(m) && !d.expired(m) && d.machine.DeadLetterCause(c.sub, m.seq) == 0 {
			if !d.delays.passOver(c, m) {
				return message{}, blockedDelayed
			}
			c.next = m.seq
			continue
		}
		if m.seq <= c.maybeSeen && m.annotationVersion() != d.machine.AnnotationVersion(c.sub, m.seq) {
			d.reads.discard(c) // the copy in memory lacks the current annotations
			return message{}, blockedRead
		}
		switch {
		case d.locks.has(c.sub, m.seq):
			return message{}, blockedLocked
		case d.tooFarAhead(c, m.seq):
			return message{}, blockedOutOfOrder
		case d.expired(m):
			if tooManyExpiring(d.cfg, c) {
				return message{}, blockedMoves
			}
			return *m, blockedDeadMessage
		case m.seq <= c.maybeSeen && d.machine.DeadLetterCause(c.sub, m.seq) != 0:
			return *m, blockedDeadMessage
		case c.backoff.holds(m.seq):
			return message{}, blockedBackoff
		case m.delay > 0 && d.delays.hasDue(c): // the state machine's time may have advanced since the first check
			return message{}, blockedDue
		case m.seq > c.highWaterMark:
			return *m, blockedMark
		}
		return *m, notBlocked
	}
	if c.end != noEnd {
		return message{}, blockedSuspended
	}
	return message{}, blockedEmpty
}

// tooFarAhead reports whether dispatching seq could leave the cursor with too many settled ranges above its floor. Each
// delivery adds at most one range when it is settled, and ranges with different causes do not merge, so both count. A
// message between existing ranges was counted when it was first sent, and must go out for the floor to advance.
func (d *dispatcher) tooFarAhead(c *cursor, seq uint64) bool {
	deliveries := c.deliveries.len()
	extra := c.delays.extraRanges()
	if deliveries == 0 && extra == 0 && !c.awaitsHolders() {
		return false // the floor waits for this very message
	}
	if deliveries >= c.maxTracked() {
		return true
	}
	ranges, through := d.machine.OutOfOrder(c.sub)
	return seq > through && ranges+deliveries >= c.maxTracked()+extra
}

// expired reports whether a message's TTL or absolute expiry time has passed.
func (d *dispatcher) expired(m *message) bool {
	return m.expiry != (shard.Expiry{}) && m.expiry.Deadline(m.time, d.cfg.Raft.Timeline()) <= d.cfg.Raft.Now()
}

// exhausted reports whether a message would reach max-deliveries with extra more failures than are committed. A
// locked message does not until it is unlocked.
func (d *dispatcher) exhausted(c *cursor, seq uint64, extra uint32) bool {
	return c.limits.MaxDeliveries > 0 && d.machine.Failures(c.sub, seq)+extra >= c.limits.MaxFailures() && !d.locks.has(c.sub, seq)
}

// newDelivery returns the delivery for a message that has none.
func (d *dispatcher) newDelivery(c *cursor, m *message, s stage) delivery {
	dl := delivery{seq: m.seq, before: m.before, after: m.after, time: m.time, expiry: m.expiry, stage: s}
	if m.seq <= c.maybeSeen { // a seek adds an attempt even to a delayed message that was never sent
		dl.redelivered, dl.attempts = d.delays.mayBeSeen(c, m), d.machine.Attempts(c.sub, m.seq)
	}
	return dl
}

// deliver sends the message that pick has returned.
func (d *dispatcher) deliver(c *cursor, l *link, m message, dl *delivery) {
	if dl == nil {
		c.deliveries.add(d.newDelivery(c, &m, stageSent))
		dl = c.deliveries.find(m.seq)
		c.next = m.seq
		d.reads.sent(c, &c.reads.ahead, m.seq)
	} else {
		c.deliveries.setStage(dl, stageSent)
		d.reads.sent(c, &c.reads.redeliveries, m.seq)
	}
	c.maxSent = max(c.maxSent, m.seq)
	dl.sentAt = d.epoch.Now().UnixMilli()
	delete(c.oversized, m.seq)

	out := &d.scratch
	*out = rpc.Deliver{
		Sub: l.sub, Gen: l.gen, Seq: m.seq, Attempts: dl.attempts, Redelivered: dl.redelivered,
		Time: d.cfg.Raft.Timeline().Wall(m.time), Address: m.address, Payload: m.payload, TailSize: m.tailSize,
		Bucket: dl.bucket,
	}
	out.PayloadID = c.payloadID(&m, m.payload)
	if dl.redelivered {
		out.Interrupted = d.machine.Interruptions(c.sub, m.seq)
	}
	if m.annotations != nil {
		out.Annotations = m.annotations.encoded
	}
	if m.expiry != (shard.Expiry{}) {
		out.AgeMS = uint64(max(age(d.cfg.Raft, m.time), 1))
	}
	if c.expiryChecked {
		c.expiryChecked = false
		d.machine.Expiries.FrontMoved(c.sub)
	}
	out.Gap, dl.gapTicket = c.gaps.send(func() (shard.Cursor, bool) { return d.machine.Cursor(c.sub) })
	l.sent++
	l.justFailed = false
	if l.member != nil {
		c.group.assign(dl, l.member)
	}
	l.session.links.sent = l.session.links.sent.Add(shard.Totals{Messages: 1, Bytes: uint64(m.size())})
	l.session.send(out)
	d.metrics.delivered(dl.redelivered)

	d.reads.prefetch(c)
	if soon := m.seq + c.markReserve/2; soon > c.highWaterMark && c.topic.head > c.highWaterMark && c.wantedMark <= c.highWaterMark {
		d.requestMark(c, soon) // early, so that dispatch does not have to stop for it
	}
}

// putBack returns a delivery for redelivery before any new message. If undeliverable is set, it must go to another link.
func (d *dispatcher) putBack(c *cursor, dl *delivery, undeliverable bool) {
	dl.redelivered = true
	dl.attempts = max(dl.attempts, d.machine.Attempts(c.sub, dl.seq)) // higher if the outcome was for an earlier attempt
	c.gaps.returned(&dl.gapTicket)
	if dl.expiry != (shard.Expiry{}) {
		d.machine.Expiries.FrontMoved(c.sub)
	}
	park := undeliverable
	if c.group != nil {
		park = c.group.takeBack(dl, undeliverable)
	}
	if park {
		c.deliveries.setStage(dl, stageParked)
	} else {
		c.deliveries.setStage(dl, stageWaiting)
	}
}

// putBackFrom returns the unsettled deliveries of the members that match.
func (d *dispatcher) putBackFrom(c *cursor, match func(*member) bool) {
	c.deliveries.each(func(dl *delivery) {
		if dl.stage == stageSent {
			if m := c.group.members[dl.member]; m != nil && match(m) {
				d.putBack(c, dl, false)
			}
		}
	})
	d.wake(c)
}

// oversized describes a message that a router returned because it exceeds the link's max-message-size. It is parked like
// any undeliverable message. The record outlives an exclusive link, so that a diagnosis can explain the backlog.
type oversized struct{ size, limit uint64 }

// maxOversized is how many oversized messages a cursor passes over before they count against maxTracked.
const maxOversized = 10_000

// putBackOversized parks a message that is too large for its link.
func (d *dispatcher) putBackOversized(c *cursor, dl *delivery, o *rpc.OutcomeItem) {
	redelivered := dl.redelivered
	d.putBack(c, dl, true)
	dl.redelivered = redelivered // no client has seen this delivery
	if c.oversized == nil {
		c.oversized = map[uint64]oversized{}
		d.log.Warn("a message exceeds its receiver's max-message-size; it stays stored",
			"subscription", c.name, "seq", o.Seq, "bytes", o.Size, "max-message-size", o.Limit)
	}
	if len(c.oversized) >= 2*c.maxTracked() {
		d.pruneOversized(c)
	}
	c.oversized[o.Seq] = oversized{o.Size, o.Limit}
}

// pruneOversized forgets the oversized messages that have been dropped.
func (d *dispatcher) pruneOversized(c *cursor) {
	maps.DeleteFunc(c.oversized, func(seq uint64, _ oversized) bool { return d.machine.IsSettled(c.sub, seq) })
}

// pauseEnd returns the end of a subscription's pause in Unix milliseconds, rpc.UntilResumed, or 0 if it is not paused.
func pauseEnd(clock Clock, s shard.SubscriptionStatus) int64 {
	switch {
	case s.Paused == 0 || s.Paused == rpc.UntilResumed:
		return s.Paused
	case age(clock, s.PausedAt) >= s.Paused:
		return 0
	}
	return clock.Timeline().Wall(s.PausedAt) + s.Paused
}
