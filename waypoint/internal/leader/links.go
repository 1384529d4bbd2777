package leader

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// linkManager attaches and detaches links.
//
// An exclusive subscription has one link, identified by a generation that meta assigns; a higher generation takes over
// once it is committed. A shared subscription has any number of links; see holderTracker. In both cases a link that
// reattaches after a leader change or a lost session reports the deliveries that it holds, and gets no new ones until
// they are reconciled with the cursor (reconcile.go).
type linkManager struct {
	*env
	feeds      *feedTable
	reads      *readAhead
	notifier   *statusNotifier
	dispatcher *dispatcher
	holders    *holderTracker
	outcomes   *outcomeQueue

	bound     int     // links that are bound to a cursor
	pending   []*link // in linkPending, for the next batch
	detaching []*link // in linkDetaching, for the next batch

	proposedAttaches []*link // parallel to the command's Attach
	proposedJoins    []*link // wait for their router's JoinShared
	proposedDetaches []*link
}

// sessionLinks is the dispatch state of a session.
type sessionLinks struct {
	byKey    map[linkKey]*link
	prefixes map[linkKey]*pb.AttachPrefix // received ahead of their Attach

	window  shard.Totals // what the session accepts in total; see pb.DeliveryWindow
	sent    shard.Totals
	stalled []*link // wait for the window to open
}

// hasWindow reports whether the session accepts another delivery.
func (sl *sessionLinks) hasWindow() bool {
	hasCount := sl.window.Messages == 0 || sl.sent.Messages < sl.window.Messages
	return hasCount && sl.sent.Bytes < sl.window.Bytes
}

// linkKey identifies a link within its session.
type linkKey struct{ sub, gen uint64 }

type linkState uint8

const (
	linkPending   linkState = iota // waits for a batch, or for its batch to be applied
	linkLoading                    // the deliveries that it holds are being read
	linkAttached                   // gets deliveries
	linkDetaching                  // waits for its outcomes to be committed
	linkClosed
)

// link is a subscriber's link in one session.
type link struct {
	linkKey
	session *session
	name    string
	state   linkState
	cursor  *cursor // nil in linkPending
	member  *member // nil in linkPending

	// implicit marks a link that the router did not attach in this session, but for which it has sent outcomes or a
	// detach: the link ended before the session began. It gets no deliveries.
	implicit bool

	selector *selector.Selector // of a queue's consumer; may be nil

	creditLimit        uint64 // the total number of deliveries allowed
	deferred           uint64 // see pb.Credit
	sent               uint64 // the total number of deliveries sent or drained
	drain              bool   // as the router has last sent it
	stalled            bool   // in sessionLinks.stalled
	lastOutcomeOverdue bool   // as of its latest outcome; only for diagnosis

	// Used until the link is attached.
	report        attachReport
	earlyOutcomes []*rpc.Outcome
	earlyChecked  int // how many of earlyOutcomes have been checked for unknown messages
	earlyDetach   bool
	loadingFor    *holder

	fetches  []tailFetch // owned by readAhead; the first is in progress
	fetching bool        // a chunk is being read or waits for memory
}

// ignoreEarlyOutcomes acknowledges the link's early outcomes without applying them.
func (l *link) ignoreEarlyOutcomes() {
	for _, m := range l.earlyOutcomes {
		ack := rpc.OutcomeAck{Sub: m.Sub, Gen: m.Gen, Ignored: true, Items: make([]rpc.DeliveryID, 0, len(m.Items))}
		for i := range m.Items {
			ack.Items = append(ack.Items, rpc.DeliveryID{Seq: m.Items[i].Seq, Attempts: m.Items[i].Attempts})
		}
		l.session.Send(&ack)
	}
}

// Descriptions for amqp.ErrCondStolen, amqp.ErrCondDetachForced and amqp.ErrCondResourceDeleted.
const (
	textStolen  = "a newer link of the subscription has taken over"
	textFenced  = "the subscription was taken for unused; attach again"
	textDeleted = "the subscription was removed"
)

// openCursor returns a subscription's cursor, creating it from the state machine if necessary. It returns nil if the
// subscription does not exist.
func (lm *linkManager) openCursor(sub uint64) *cursor {
	if c := lm.dispatcher.find(sub); c != nil {
		return c
	}
	cur, ok := lm.machine.Cursor(sub)
	if !ok {
		return nil
	}
	t := lm.feeds.open(cur.Feed)
	if t == nil {
		return nil
	}
	c := lm.dispatcher.add(&cur, t)
	if cur.Shared {
		lm.holders.add(c, cur.Holders)
	}
	return c
}

// attachPrefix stores part of the delivery lists of an Attach that is too large for one message.
func (lm *linkManager) attachPrefix(s *session, m *pb.AttachPrefix) {
	key := linkKey{m.Sub, m.Gen}
	if prefix := s.links.prefixes[key]; prefix != nil {
		prefix.Unacked = append(prefix.Unacked, m.Unacked...)
		prefix.Parked = append(prefix.Parked, m.Parked...)
		return
	}
	s.links.prefixes[key] = m
}

// attach queues a new link. Its generation is checked when the next batch is built.
func (lm *linkManager) attach(s *session, m *pb.Attach) {
	key := linkKey{m.Sub, m.Gen}
	if prefix := s.links.prefixes[key]; prefix != nil {
		delete(s.links.prefixes, key)
		m.Unacked = append(prefix.Unacked, m.Unacked...)
		m.Parked = append(prefix.Parked, m.Parked...)
	}
	l := &link{
		linkKey: key, session: s, name: m.Name, creditLimit: m.Credit, drain: m.Drain,
		report: newAttachReport(m),
	}
	if old := s.links.byKey[key]; old != nil {
		if !old.implicit {
			s.Reset("duplicate attach of a link generation")
			return
		}
		// Outcomes have arrived before this Attach and have created an implicit link. The real link takes them over.
		l.earlyOutcomes = old.earlyOutcomes
		lm.close(old)
	}
	lm.add(l)
	if m.Selector != "" {
		var err error
		if l.selector, err = selector.Parse(m.Selector); err != nil { // the router has a newer syntax
			lm.refuse(l, amqp.ErrCondInvalidField, err.Error())
		}
	}
}

func (lm *linkManager) add(l *link) {
	l.session.links.byKey[l.linkKey] = l
	lm.pending = append(lm.pending, l)
}

// findOrImplicit returns a session's link, creating an implicit one if the session has not attached it.
func (lm *linkManager) findOrImplicit(s *session, key linkKey) *link {
	l := s.links.byKey[key]
	if l == nil {
		l = &link{linkKey: key, session: s, implicit: true}
		lm.add(l)
	}
	return l
}

// outcome passes outcomes on, or retains them until their link is attached.
func (lm *linkManager) outcome(s *session, m *rpc.Outcome) {
	switch l := lm.findOrImplicit(s, linkKey{m.Sub, m.Gen}); l.state {
	case linkPending, linkLoading:
		l.earlyOutcomes = append(l.earlyOutcomes, m)
	case linkAttached, linkDetaching:
		lm.outcomes.add(l, m)
	}
}

// detach handles a Detach. It is answered when the link's outcomes are committed.
func (lm *linkManager) detach(s *session, m *pb.Detach) {
	l := lm.findOrImplicit(s, linkKey{m.Sub, m.Gen})
	l.earlyDetach = true // if the link is not attached yet, activate or refuse handles the detach
	if l.state == linkAttached {
		lm.beginDetach(l)
	}
}

func (lm *linkManager) beginDetach(l *link) {
	l.state = linkDetaching
	l.cursor.core.SetConnected(l.member.consumer, false)
	lm.detaching = append(lm.detaching, l)
}

// collectAttaches admits or refuses the pending links. Those that need a command wait for the batch.
func (lm *linkManager) collectAttaches(b *batch.Batch) {
	var postponed []*link
	for _, l := range lm.pending {
		if l.state != linkPending || l.session.Closed {
			continue // it has ended since it was queued
		}
		if err := l.session.CheckAttach(l.sub); err != nil {
			lm.refuse(l, amqp.ErrCondUnauthorizedAccess, err.Error())
			continue
		}
		s := l.session
		c := lm.openCursor(l.sub)
		// The fence refuses the generations that could race with the removal of an unused subscription.
		isFenced := c != nil && !c.status.Removed && c.status.Fence > 0 && l.gen <= c.status.Fence
		switch {
		case isFenced && !l.implicit:
			lm.refuse(l, amqp.ErrCondDetachForced, textFenced)
		case c != nil && c.shared:
			lm.admitShared(b, c, l)
		case c.exclusiveLink() != nil && c.exclusiveLink().state == linkLoading && l.gen > c.gen:
			postponed = append(postponed, l) // the previous link's outcomes are valid and are about to be processed
		case c == nil || (c.status.Removed && !l.implicit):
			// An implicit link gets no deliveries, so it may still commit its outcomes on a removed subscription.
			lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
		case l.gen == c.gen && c.holder.Router == s.Router && c.holder.Incarnation == s.Incarnation:
			// The committed link is back after a leader change or a lost session. That needs no command.
			lm.bindExclusive(c, l)
		case l.gen == c.gen && c.holder == (shard.Holder{}) && l.implicit:
			lm.refuse(l, "", "") // its detach is committed already
		case l.gen > c.gen && !l.implicit:
			// A newer generation takes over once it is committed; see attachApplied.
			b.Cmd.Attach = append(b.Cmd.Attach, &shard.Attach{
				Sub: l.sub, Gen: l.gen, Router: s.Router, Incarnation: s.Incarnation, HighWaterMark: lm.dispatcher.marks.initial(c),
				Forwarder: l.report.forwarder,
			})
			lm.proposedAttaches = append(lm.proposedAttaches, l)
		default:
			// The link is not the committed one, and cannot replace it.
			lm.refuse(l, amqp.ErrCondStolen, textStolen)
		}
	}
	lm.pending = postponed
	lm.holders.processReattached()
}

// admitShared binds a link to a shared cursor, at once or when its router has been committed as a holder.
func (lm *linkManager) admitShared(b *batch.Batch, c *cursor, l *link) {
	switch {
	case l.implicit:
		// The link has ended, and has no report of its deliveries. holderTracker has them redelivered.
		lm.refuse(l, "", "")
	case c.status.Removed:
		lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
	case lm.holders.beginLoading(b, c, l):
		lm.bind(c, l, l.loadingFor)
	default:
		// A new leader waits only for committed holders, so the router must get nothing before it is one.
		lm.proposedJoins = append(lm.proposedJoins, l)
	}
}

// refuse ends a pending link and acknowledges its outcomes without applying them. An implicit link gets no error.
func (lm *linkManager) refuse(l *link, condition amqp.Symbol, description string) {
	l.ignoreEarlyOutcomes()
	if len(l.report.unacked) > 0 {
		lm.interruptRefused(l)
	}
	if !l.implicit {
		lm.closeWithError(l, condition, description)
		return
	}
	if l.earlyDetach {
		l.session.Send(&pb.Detached{Sub: l.sub, Gen: l.gen})
	}
	lm.close(l)
}

// interruptRefused records an attempt for the deliveries of a shared link that was refused when it came back, because their
// outcomes will never count (G4). The next link of an exclusive cursor does that for itself; see collectDepartures.
func (lm *linkManager) interruptRefused(l *link) {
	cur, _ := lm.machine.Cursor(l.sub)
	// The router may lack any permission here, so it must not affect a subscription that it has never used.
	isHolder := slices.ContainsFunc(cur.Holders, func(h shard.Holder) bool { return h.Router == l.session.Router })
	if !cur.Shared || cur.Status.Removed || !isHolder {
		return
	}
	if c := lm.openCursor(l.sub); c != nil && c.holders[l.session.RouterID] != nil {
		lm.dispatcher.marks.interrupt(c, c.holders[l.session.RouterID])
	}
}

// bindExclusive makes l, which has the cursor's generation, the cursor's link.
func (lm *linkManager) bindExclusive(c *cursor, l *link) {
	if old := c.exclusiveLink(); old != nil {
		lm.close(old) // the same link in an earlier session
	}
	l.selector = nil // the view has applied the selector of an exclusive subscription
	lm.bind(c, l, nil)
}

// bind connects a link to its member, which an earlier session may have created. h is nil if the cursor is exclusive.
func (lm *linkManager) bind(c *cursor, l *link, h *holder) {
	m := c.members[memberKey{l.session.RouterID, l.gen}]
	if m == nil {
		m = lm.dispatcher.join(c, l, h)
	}
	if !l.implicit {
		c.forwards = l.report.forwarder != 0 && !c.shared
	}
	m.link = l
	l.member = m
	l.cursor = c
	l.state = linkLoading
	c.links++
	c.feed.dispatch.links++
	lm.bound++
	lm.metrics.SetLinked(c.sub, c.hasSubscriber())
	lm.dispatcher.markActive(c)
	lm.reconcile(l)
}

// activate completes the attach of a link whose deliveries are reconciled.
func (lm *linkManager) activate(l *link, old message.Oldest) {
	c := l.cursor
	l.report = attachReport{}
	l.state = linkAttached
	if !c.shared {
		// No other link can hold a delivery. A shared cursor has to wait for all of its holders.
		c.core.Reconciled()
	}
	if !l.implicit {
		l.session.Send(&pb.Attached{Sub: l.sub, Gen: l.gen, Status: lm.notifier.attached(c, l.member, old)})
		c.core.SetConnected(l.member.consumer, true)
		lm.dispatcher.passCredit(l)
	}
	// The core now knows what the link holds, so the outcomes, the detach and the fetches that waited can follow.
	early := l.earlyOutcomes
	l.earlyOutcomes = nil
	l.earlyChecked = 0
	for _, m := range early {
		lm.outcomes.add(l, m)
	}
	if l.earlyDetach {
		lm.beginDetach(l)
	}
	lm.reads.fetchNext(l)
	lm.holders.endLoading(l)
}

// collectDepartures adds to the batch the links and routers that lose their deliveries: those that another link replaces,
// those whose subscription is removed, those that have died, and those that detach.
func (lm *linkManager) collectDepartures(b *batch.Batch) {
	marks := lm.dispatcher.marks
	for _, l := range lm.proposedAttaches {
		if c := lm.dispatcher.find(l.sub); !c.fenced && c.holder != (shard.Holder{}) {
			marks.fence(b, c, c.maybeHeld(nil)) // even with nothing to interrupt, the old link must get no more
		}
	}
	for _, op := range b.Cmd.SetStatus {
		// After a leader change, routers can hold deliveries of a cursor that is not open yet.
		cur, _ := lm.machine.Cursor(op.Sub)
		if isRemoval := op.Status.Removed && !cur.Status.Removed; !isRemoval || len(cur.Holders) == 0 {
			continue
		}
		if c := lm.openCursor(op.Sub); c != nil {
			marks.interruptAll(b, c) // after an undelete, the messages come again
		}
	}
	marks.collectInterrupts(b)
	lm.detaching = slices.DeleteFunc(lm.detaching, func(l *link) bool { return lm.tryDetach(b, l) })
	lm.holders.collect(b)
}

// tryDetach detaches a link, or returns false if some of its outcomes need a later batch.
func (lm *linkManager) tryDetach(b *batch.Batch, l *link) bool {
	switch c := l.cursor; {
	case l.state != linkDetaching:
		// It was closed while it waited, so it only has to leave the list.
	case c.shared:
		// It needs no command of its own, so it has to wait until its outcomes are applied.
		if l.member.consumer.Settling() > 0 {
			return false
		}
		l.session.Send(&pb.Detached{Sub: l.sub, Gen: l.gen})
		lm.close(l)
	case c.core.Queued() > 0:
		// The batch had no room for all outcomes. The detach must not be committed before them.
		return false
	default:
		// Lower the high-water mark to what was really dispatched, so that no leader flags the messages that arrive while
		// the subscription has no link.
		b.Cmd.Detach = append(b.Cmd.Detach, &shard.Detach{Sub: l.sub, Gen: l.gen, HighWaterMark: c.maxDispatchedSeq()})
		lm.proposedDetaches = append(lm.proposedDetaches, l)
	}
	return true
}

// applied completes the batch's attaches and detaches, and acts on the changed statuses.
func (lm *linkManager) applied(b *batch.Batch, res *shard.Result) {
	for i, l := range lm.proposedAttaches {
		lm.attachApplied(l, res.Attached[i])
	}
	for _, l := range lm.proposedDetaches {
		lm.detachApplied(l)
	}
	lm.holders.applied()
	for _, l := range lm.proposedJoins {
		lm.joinApplied(l)
	}
	lm.proposedAttaches = queue.Emptied(lm.proposedAttaches)
	lm.proposedDetaches = queue.Emptied(lm.proposedDetaches)
	lm.proposedJoins = queue.Emptied(lm.proposedJoins)
	lm.editsApplied(b)

	for _, op := range b.Cmd.SetStatus {
		if c := lm.dispatcher.find(op.Sub); c != nil {
			isRestored := c.status.Removed && !op.Status.Removed
			if m := c.soleMember(); isRestored && !c.shared && m != nil && m.link == nil {
				// The deletion has ended the link, but has left it its deliveries so that late outcomes count. They would
				// otherwise stay in flight, and escape the limits, until the next attach.
				lm.dispatcher.leave(c, m)
			}
			c.status = op.Status
			if c.status.Removed {
				lm.closeAll(c, amqp.ErrCondResourceDeleted, textDeleted) // outcomes that are queued already still count
			}
			lm.dispatcher.changed(c)
		}
	}
}

// attachApplied hands an exclusive cursor to a new generation. accepted is the state machine's result.
func (lm *linkManager) attachApplied(l *link, accepted bool) {
	c := lm.dispatcher.find(l.sub)
	cur, ok := lm.machine.Cursor(l.sub)
	if c == nil || !ok {
		lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
		return
	}
	if !accepted && c.gen == cur.Gen {
		// The cursor has a newer generation, or this one through an earlier session of the router. Decide again.
		lm.pending = append(lm.pending, l)
		return
	}
	if old := c.exclusiveLink(); old != nil {
		old.ignoreEarlyOutcomes()
		lm.closeWithError(old, amqp.ErrCondStolen, textStolen)
	}
	lm.endGeneration(c, &cur)
	c.core.Reconciled() // a new generation holds nothing
	// If the session has ended meanwhile, the router finds its generation committed when it reattaches.
	if !l.session.Closed {
		lm.bindExclusive(c, l)
	}
}

func (lm *linkManager) detachApplied(l *link) {
	if l.state == linkDetaching { // otherwise it was taken over, or its session has ended
		l.session.Send(&pb.Detached{Sub: l.sub, Gen: l.gen})
		lm.close(l)
	}
	// If the cursor has a link, the same batch has attached a newer generation, which must keep its member.
	if cur, ok := lm.machine.Cursor(l.sub); ok && l.cursor.links == 0 {
		lm.endGeneration(l.cursor, &cur)
	}
}

// endGeneration takes back the deliveries of an exclusive cursor's previous link, which is closed.
func (lm *linkManager) endGeneration(c *cursor, cur *shard.Cursor) {
	if m := c.soleMember(); m != nil {
		lm.dispatcher.leave(c, m)
	}
	c.name = cur.Name
	c.copyHolder(cur)
}

func (lm *linkManager) joinApplied(l *link) {
	c := lm.dispatcher.find(l.sub)
	cur, ok := lm.machine.Cursor(l.sub)
	if c == nil || !ok {
		lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
		return
	}
	lm.holders.joinApplied(c, l.session.RouterID)
	c.highWaterMark = max(c.highWaterMark, cur.HighWaterMark)
	switch {
	case l.state == linkClosed:
		// The link has ended while the command was in flight.
	case cur.Status.Removed:
		lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
	default:
		lm.bind(c, l, l.loadingFor)
	}
}

// close ends a link without notifying its router. If the router may still hold its deliveries, they stay with the member
// until the router reattaches, is found dead, or is replaced by a newer generation.
func (lm *linkManager) close(l *link) {
	if l.state == linkClosed {
		return
	}
	l.state = linkClosed
	l.fetches = nil
	delete(l.session.links.byKey, l.linkKey)
	if c, m := l.cursor, l.member; m != nil {
		m.link = nil
		c.core.SetConnected(m.consumer, false)
		c.links--
		c.feed.dispatch.links--
		lm.bound--
		lm.metrics.SetLinked(c.sub, c.hasSubscriber())
		if c.shared {
			lm.holders.memberUnlinked(c, m, l.session.Closed)
		}
		if c.links == 0 {
			lm.reads.discard(c)
		}
	}
	lm.holders.endLoading(l)
}

func (lm *linkManager) closeWithError(l *link, condition amqp.Symbol, description string) {
	if l.state == linkClosed {
		return
	}
	l.session.Send(&pb.LinkEnded{Sub: l.sub, Gen: l.gen, Condition: string(condition), Description: description})
	lm.close(l)
}

// closeAll ends the links of a subscription that was removed.
func (lm *linkManager) closeAll(c *cursor, condition amqp.Symbol, description string) {
	for _, m := range c.members {
		if m.link != nil {
			lm.closeWithError(m.link, condition, description)
		}
	}
}

func (lm *linkManager) sessionClosed(s *session) {
	for _, l := range s.links.byKey {
		lm.close(l)
	}
	s.links.stalled = nil
}

// queueReplaced tells the routers to move the links of a deleted queue to the bound one that takes its name.
func (lm *linkManager) queueReplaced(sub uint64) {
	if c := lm.dispatcher.find(sub); c != nil {
		lm.closeAll(c, store.CondQueueBound, "the queue has got its first binding; attach again")
	}
}

func (lm *linkManager) cursorDeleted(sub uint64) {
	if c := lm.dispatcher.find(sub); c != nil {
		lm.closeAll(c, amqp.ErrCondResourceDeleted, textDeleted)
		lm.holders.remove(c)
		lm.dispatcher.remove(c)
	}
}
