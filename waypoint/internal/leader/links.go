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

// linkManager attaches and detaches the consumers' links. A router's request is queued, and decided when the leader builds the
// next batch (the operations that it replicates as one Raft command). A request that changes replicated state completes only when
// that batch has been applied. See doc.go for the terms, and for the life of a link.
//
// An exclusive subscription has one link, identified by a generation, a number that meta (the cluster's metadata group) assigns
// at each attach. A link with a higher generation takes over once that generation is committed. A shared subscription has any
// number of links, and the state machine records only their routers, called holders; see holderTracker.
//
// In both cases, a link that reattaches after a leader change or a lost session reports its unsettled deliveries. The link gets
// no new deliveries until the report is reconciled (compared) with the cursor; see reconcile.go.
type linkManager struct {
	*env
	feeds      *feedTable
	reads      *readAhead
	notifier   *statusNotifier
	dispatcher *dispatcher
	holders    *holderTracker
	outcomes   *outcomeQueue

	bound     int       // the number of links that are bound to a cursor
	pending   []*link   // links in linkPending, which collectAttaches admits or refuses in the next batch
	detaching []*link   // links in linkDetaching, which collectDepartures tries to detach in the next batch
	refusals  []refusal // links in linkRefused, whose interruptions collectDepartures adds to the next batch

	proposedAttaches []*link // the link for each element of the command's Attach list
	proposedJoins    []*link // links that wait until their router is committed as a holder
	proposedDetaches []*link
	proposedRefusals []refusal
}

// refusal is the error with which a link is to be ended.
type refusal struct {
	link        *link
	condition   amqp.Symbol
	description string
}

// sessionLinks is the dispatch state of a session, which is the connection between this leader and one router.
type sessionLinks struct {
	byKey    map[linkKey]*link
	prefixes map[linkKey]*pb.AttachPrefix // the delivery lists that arrived ahead of a large Attach; see attachPrefix

	window  shard.Totals // window is how many messages and bytes the router accepts, counted from the start of the session.
	sent    shard.Totals
	stalled []*link // links that wait for the window to open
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
	linkPending   linkState = iota // waits for the next batch, or for the batch to be applied
	linkLoading                    // the metadata of the messages that the link reported is being read
	linkAttached                   // gets deliveries
	linkDetaching                  // waits for the link's outcomes to be committed
	linkRefused                    // waits for the interruption of the link's deliveries to be committed; see refuse
	linkClosed
)

// link is a subscriber's link in one session.
type link struct {
	linkKey
	session *session
	name    string
	state   linkState
	cursor  *cursor // nil in linkPending and linkRefused
	member  *member // the consumer, which outlives a session; nil in the same states as cursor

	// implicit marks a stand-in that the leader creates when outcomes or a detach arrive for a link that this session has not
	// attached. Usually the link ended before the session began, so the router does not attach it again. If an Attach does
	// follow, the real link replaces the stand-in (see linkManager.attach). An implicit link gets no deliveries.
	implicit bool

	selector *selector.Selector // the selector of a queue's consumer; may be nil

	creditLimit uint64 // the total number of deliveries allowed
	// deferred is the credit that the consumer has granted beyond creditLimit. The router has not passed that credit on, because
	// it has no room to buffer the deliveries. The leader sends nothing against deferred credit, but takes it into account when
	// enforcing max-messages.
	deferred           uint64
	sent               uint64 // the total number of deliveries sent or drained
	drain              bool   // the drain flag that the router last sent
	acksMayWait        bool   // pb.Credit.AcksMayWait, as the router last sent it
	stalled            bool   // in sessionLinks.stalled
	lastOutcomeOverdue bool   // the latest outcome had rpc.FlagOverdue (ack-timeout); only for diagnosis

	// These fields are used until the link is attached. Outcomes and a detach that arrive before then are "early", and are
	// buffered here.
	report        attachReport
	earlyOutcomes []*rpc.Outcome
	earlyChecked  int // how many of earlyOutcomes appendEarlyUnknown has examined
	earlyDetach   bool
	loadingFor    *holder // on a shared cursor, the holder that counts this link as still attaching (holder.loading)

	fetches  []tailFetch // the router's requests for parts of large messages; readAhead owns them, and serves the first
	fetching bool        // the next chunk of fetches[0] is being read or waits for memory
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

// openCursor returns a subscription's cursor, creating the cursor from the state machine if necessary. The result is nil if the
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

// attach queues a new link. collectAttaches checks the link's generation when the next batch is built.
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
		// Outcomes arrived before this Attach, and created an implicit link. The real link takes over those outcomes.
		l.earlyOutcomes = old.earlyOutcomes
		lm.close(old)
	}
	lm.add(l)
	if m.Selector != "" {
		var err error
		// Parsing fails only if the router supports a newer selector syntax than this leader.
		if l.selector, err = selector.Parse(m.Selector); err != nil {
			lm.refuse(l, amqp.ErrCondInvalidField, err.Error())
		}
	}
}

func (lm *linkManager) add(l *link) {
	l.session.links.byKey[l.linkKey] = l
	lm.pending = append(lm.pending, l)
}

// findOrImplicit returns a session's link, or creates an implicit link if the session has none with that key.
func (lm *linkManager) findOrImplicit(s *session, key linkKey) *link {
	l := s.links.byKey[key]
	if l == nil {
		l = &link{linkKey: key, session: s, implicit: true}
		lm.add(l)
	}
	return l
}

// outcome passes outcomes to the outcomeQueue, or buffers the outcomes until the link is attached.
func (lm *linkManager) outcome(s *session, m *rpc.Outcome) {
	switch l := lm.findOrImplicit(s, linkKey{m.Sub, m.Gen}); l.state {
	case linkPending, linkLoading, linkRefused:
		l.earlyOutcomes = append(l.earlyOutcomes, m)
	case linkAttached, linkDetaching:
		lm.outcomes.add(l, m)
	}
}

// detach handles pb.Detach. The router gets the response when the link's outcomes are committed.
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

// collectAttaches admits or refuses the pending links. A link that needs a command is admitted when the batch is applied.
func (lm *linkManager) collectAttaches(b *batch.Batch) {
	var postponed []*link
	for _, l := range lm.pending {
		if l.state != linkPending || l.session.Closed {
			continue // the link has ended since it was queued
		}
		if err := l.session.CheckAttach(l.sub); err != nil {
			lm.refuse(l, amqp.ErrCondUnauthorizedAccess, err.Error())
			continue
		}
		s := l.session
		c := lm.openCursor(l.sub)
		// Meta may have found the subscription unused while this attach was on its way, and be about to remove the subscription.
		// control.checkLinks has then set status.Fence, and no link with a generation up to that number may attach.
		isFenced := c != nil && !c.status.Removed && c.status.Fence > 0 && l.gen <= c.status.Fence
		switch {
		case isFenced && !l.implicit:
			lm.refuse(l, amqp.ErrCondDetachForced, textFenced)
		case c != nil && c.shared:
			lm.admitShared(b, c, l)
		case c.exclusiveLink() != nil && c.exclusiveLink().state == linkLoading && l.gen > c.gen:
			// The previous link is still attaching, and its buffered outcomes must be processed before l takes over.
			postponed = append(postponed, l)
		case c == nil || (c.status.Removed && !l.implicit):
			// The subscription is gone, or is removed but can still be restored. In the latter case an implicit link is let
			// through, because it only commits outcomes and gets no deliveries.
			lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
		case l.gen == c.gen && c.holder.Router == s.Router && c.holder.Incarnation == s.Incarnation:
			// The committed link is reattaching after a leader change or a lost session, which needs no command.
			lm.bindExclusive(c, l)
		case l.gen == c.gen && c.holder == (shard.Holder{}) && l.implicit:
			lm.refuse(l, "", "") // the link's detach is already committed
		case l.gen > c.gen && !l.implicit:
			// A newer generation takes over once the Attach is committed; see attachApplied.
			b.Cmd.Attach = append(b.Cmd.Attach, &shard.Attach{
				Sub: l.sub, Gen: l.gen, Router: s.Router, Incarnation: s.Incarnation, HighWaterMark: lm.dispatcher.marks.initial(c),
				Forwarder: l.report.forwarder,
			})
			lm.proposedAttaches = append(lm.proposedAttaches, l)
		default:
			// The link is neither the committed link nor a valid successor.
			lm.refuse(l, amqp.ErrCondStolen, textStolen)
		}
	}
	lm.pending = postponed
	lm.holders.processReattached()
}

// admitShared binds a link to a shared cursor, either at once or when the link's router has been committed as a holder.
func (lm *linkManager) admitShared(b *batch.Batch, c *cursor, l *link) {
	switch {
	case l.implicit:
		// An implicit link has sent no Attach, and so has not reported which deliveries it holds. Ignore its outcomes.
		// holderTracker has those messages redelivered once the router has finished reattaching its other links.
		lm.refuse(l, "", "")
	case c.status.Removed:
		lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
	case lm.holders.beginLoading(b, c, l):
		lm.bind(c, l, l.loadingFor)
	default:
		// The link must wait until its router is committed as a holder. Otherwise a new leader would not know that the router has
		// deliveries, and would send the same messages to other consumers.
		lm.proposedJoins = append(lm.proposedJoins, l)
	}
}

// refuse ends a pending link, and acknowledges the link's outcomes as ignored. An implicit link gets no error.
//
// A shared link can be refused when it reattaches, while it still holds deliveries. The consumer may have seen those messages, and
// its outcomes are ignored, so the next delivery must have a higher delivery-count (G4). refuse then interrupts the deliveries, and
// ends the link only once the interruption is committed. If this leader fails before then, the router still has the link, and reports
// the deliveries to the next leader. An exclusive link ends at once, because holderTracker.removeUnlinkedExclusive or the
// attach of the next link raises the counts.
func (lm *linkManager) refuse(l *link, condition amqp.Symbol, description string) {
	r := refusal{link: l, condition: condition, description: description}
	c, h := lm.sharedHolderOf(l)
	if h == nil {
		lm.endRefused(r)
		return
	}
	// One interruption covers all of the router's links. Each interruption stops dispatch for a batch, so a router must not be able
	// to cause one with every attach (G15).
	if !h.interrupted {
		h.interrupted = true
		lm.dispatcher.marks.interrupt(c, h)
	}
	l.state = linkRefused
	lm.refusals = append(lm.refusals, r)
}

// sharedHolderOf returns the shared cursor of a link that has reported deliveries, and the holder for the link's router. Both are
// nil if the link has reported none, if the subscription is exclusive or removed, or if the router is not a holder.
func (lm *linkManager) sharedHolderOf(l *link) (*cursor, *holder) {
	if len(l.report.unacked) == 0 {
		return nil, nil
	}
	cur, _ := lm.machine.Cursor(l.sub)
	// The link may have been refused because its router has no permission for the subscription. Such a router must not be able to
	// raise delivery-counts, so act only if the router is a committed holder.
	isHolder := slices.ContainsFunc(cur.Holders, func(h shard.Holder) bool { return h.Router == l.session.Router })
	if !cur.Shared || cur.Status.Removed || !isHolder {
		return nil, nil
	}
	c := lm.openCursor(l.sub)
	if c == nil {
		return nil, nil
	}
	return c, c.holders[l.session.RouterID]
}

// refusalsApplied ends the refused links that have waited for the batch. It must also be called if the batch was empty.
func (lm *linkManager) refusalsApplied() {
	for _, r := range lm.proposedRefusals {
		if r.link.state == linkRefused { // otherwise the session has ended
			lm.endRefused(r)
		}
	}
	lm.proposedRefusals = queue.Emptied(lm.proposedRefusals)
}

// endRefused sends a refusal to the router, which then forgets the link and its deliveries.
func (lm *linkManager) endRefused(r refusal) {
	l := r.link
	l.ignoreEarlyOutcomes()
	if !l.implicit {
		lm.closeWithError(l, r.condition, r.description)
		return
	}
	if l.earlyDetach {
		l.session.Send(&pb.Detached{Sub: l.sub, Gen: l.gen})
	}
	lm.close(l)
}

// bindExclusive makes l, which has the cursor's generation, the cursor's link.
func (lm *linkManager) bindExclusive(c *cursor, l *link) {
	if old := c.exclusiveLink(); old != nil {
		lm.close(old) // the same link in an earlier session
	}
	l.selector = nil // an exclusive subscription's selector is applied when messages are stored
	lm.bind(c, l, nil)
}

// bind connects a link to its member (the consumer's state, which may remain from an earlier session), and starts reconciling the
// link. h is the holder for the link's router, or nil if the cursor is exclusive.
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
		// An exclusive cursor has no other link, so all its deliveries are now known. For a shared cursor, holderTracker makes
		// this call once all holders have reported.
		c.core.Reconciled()
	}
	if !l.implicit {
		l.session.Send(&pb.Attached{Sub: l.sub, Gen: l.gen, Status: lm.notifier.attached(c, l.member, old)})
		c.core.SetConnected(l.member.consumer, true)
		lm.dispatcher.passCredit(l)
	}
	// The cursor now knows the link's deliveries, so process the buffered outcomes, detach and fetches.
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

// collectDepartures adds the operations for the links and routers that lose their deliveries. In order, these are:
//  1. links that are replaced by a newer link;
//  2. links whose subscription is removed;
//  3. dead routers, and links that a router has not reattached;
//  4. links that detach, and routers that stop being holders.
//
// In the first three cases the deliveries get no outcome, so they are interrupted, which means that their delivery-count is
// raised.
func (lm *linkManager) collectDepartures(b *batch.Batch) {
	marks := lm.dispatcher.marks
	for _, l := range lm.proposedAttaches {
		if c := lm.dispatcher.find(l.sub); !c.awaitsCommit && c.holder != (shard.Holder{}) {
			// l takes over from an older link, which must get no more deliveries, so stop dispatch until the batch is applied.
			// The same call interrupts the messages that the older link may hold. If there are none, maybeHeld returns 0, and the
			// call only stops dispatch.
			marks.stopUntilApplied(b, c, c.maybeHeld(nil))
		}
	}
	for _, op := range b.Cmd.SetStatus {
		// If op removes a subscription whose messages routers may hold, interrupt those deliveries. Take the holders from the
		// state machine, because after a leader change, routers can hold deliveries of a cursor that this leader has not opened
		// yet.
		cur, _ := lm.machine.Cursor(op.Sub)
		if isRemoval := op.Status.Removed && !cur.Status.Removed; !isRemoval || len(cur.Holders) == 0 {
			continue
		}
		if c := lm.openCursor(op.Sub); c != nil {
			marks.interruptAll(b, c) // if the subscription is restored, these messages are redelivered
		}
	}
	marks.collectInterrupts(b)
	lm.proposedRefusals = append(lm.proposedRefusals, lm.refusals...)
	lm.refusals = queue.Emptied(lm.refusals)
	lm.detaching = slices.DeleteFunc(lm.detaching, func(l *link) bool { return lm.tryDetach(b, l) })
	lm.holders.collect(b)
}

// tryDetach detaches a shared link, or adds the Detach of an exclusive link to b. It returns false if the link must stay in
// lm.detaching, because some of the link's outcomes need a later batch.
func (lm *linkManager) tryDetach(b *batch.Batch, l *link) bool {
	switch c := l.cursor; {
	case l.state != linkDetaching:
		// The link was closed while waiting, and only has to be removed from lm.detaching.
	case c.shared:
		// A shared link detaches without a command, and so has to wait here until its outcomes are applied.
		if l.member.consumer.Settling() > 0 {
			lm.dispatcher.hold.Release()
			return false
		}
		l.session.Send(&pb.Detached{Sub: l.sub, Gen: l.gen})
		lm.close(l)
	case c.core.Queued() > 0:
		// The batch had no room for all outcomes. The detach must not be committed before the outcomes.
		return false
	default:
		// Lower the high-water mark (the seq up to which the cursor may send) to the highest seq that was dispatched. A later
		// leader flags all messages up to the mark as redelivered, which would be wrong for messages that arrive while the
		// subscription has no link.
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
	lm.refusalsApplied()
	lm.editsApplied(b)

	for _, op := range b.Cmd.SetStatus {
		if c := lm.dispatcher.find(op.Sub); c != nil {
			isRestored := c.status.Removed && !op.Status.Removed
			if m := c.soleMember(); isRestored && !c.shared && m != nil && m.link == nil {
				// The subscription was removed and is now restored. The removal ended the link, but the member kept its
				// deliveries so that queued outcomes would count. Return them to the backlog, or they would stay in flight,
				// exempt from the limits, until the next attach.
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

// attachApplied hands an exclusive cursor to a new generation, once the state machine has accepted or refused the link's Attach.
func (lm *linkManager) attachApplied(l *link, accepted bool) {
	c := lm.dispatcher.find(l.sub)
	cur, ok := lm.machine.Cursor(l.sub)
	if c == nil || !ok {
		lm.refuse(l, amqp.ErrCondResourceDeleted, textDeleted)
		return
	}
	if !accepted && c.gen == cur.Gen {
		// The state machine refused the Attach, because the cursor already has a newer generation, or got this generation through
		// an earlier session of the router. Queue the link again, so that collectAttaches tells these cases apart.
		lm.pending = append(lm.pending, l)
		return
	}
	if old := c.exclusiveLink(); old != nil {
		old.ignoreEarlyOutcomes()
		lm.closeWithError(old, amqp.ErrCondStolen, textStolen)
	}
	lm.endGeneration(c, &cur)
	c.core.Reconciled() // a new link has no earlier deliveries to report
	// If the session ended while the command was in flight, leave the cursor without a link. When the router reattaches,
	// collectAttaches finds the generation already committed, and binds the link without another command.
	if !l.session.Closed {
		lm.bindExclusive(c, l)
	}
}

func (lm *linkManager) detachApplied(l *link) {
	if l.state == linkDetaching { // otherwise a newer link has taken over, or the session has ended
		l.session.Send(&pb.Detached{Sub: l.sub, Gen: l.gen})
		lm.close(l)
	}
	// If the cursor has a link, the same batch has attached a newer generation, which must not be ended.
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

// close ends a link without notifying the router. If the router may still hold the link's deliveries, the deliveries stay with
// the member until the router connects again (with or without the link), is found dead, or is replaced by a newer generation.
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

// queueReplaced ends the links of a queue that has got its first binding to an exchange. That binding deletes the queue, and
// creates a new subscription under the same name (see bound.go in package meta). The condition store.CondQueueBound tells the
// routers to attach again, to the new subscription.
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
