package leader

import (
	"context"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/peer"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// holderTracker keeps the leader from giving a message to a second consumer while the first may still have it, even after a
// failover. It covers shared cursors (queues and shared subscriptions), and tracks their holders: the routers that may have
// unsettled deliveries. Exclusive cursors need less; see removeUnlinkedExclusive.
//
// The state machine records routers, not links, so that links can attach and detach without a command. A router is committed as a
// holder before the router's first delivery, and only the router knows which link has which message. After a leader change or the
// loss of a session, a message that a holder may have goes to no other router until either
//
//   - the holder is reconciled: the router has reattached its links, reported their deliveries, and sent pb.ReattachDone; or
//   - the holder is known to be dead: the router has restarted or lost its lease.
//
// For example, a new leader inherits the holders A and B, and messages up to seq 900 may have been sent. A reattaches and reports
// that it holds message 850, but B stays absent. The unsettled messages up to 900, other than 850, wait until B reattaches or is
// known to be dead. The leader can send 901 at once, unless 901 is in a message group, of which B may hold an earlier message.
type holderTracker struct {
	*env
	sessions   *peer.Table
	dispatcher *dispatcher

	awaiting   map[*cursor]struct{} // cursors with a holder that is not reconciled
	hasUnused  map[*cursor]struct{} // cursors with a holder that has no links
	reattached []*session           // sessions that have sent ReattachDone since the last batch
	leaving    []leavingHolder      // holders for the next batch to remove from the state machine
	querying   bool                 // queryDeadRouters is running

	proposedLeaves []*cursor
}

// holder is a router that may hold deliveries of one shared cursor.
type holder struct {
	peer.RouterID
	joined      bool      // the state machine lists the router as a holder
	inherited   bool      // the router was a holder under the previous leader
	joining     bool      // the current batch adds the router to the state machine's list
	reconciled  bool      // the cursor knows every delivery that the router holds
	interrupted bool      // linkManager.refuse has interrupted the deliveries from the router's earlier sessions
	loading     int       // the number of the router's links that are still attaching
	members     int       // the number of the cursor's consumers that are at this router
	unusedSince time.Time // when the last of these consumers left
}

type leavingHolder struct {
	cursor *cursor
	holder *holder
}

func newHolderTracker(e *env, sessions *peer.Table, d *dispatcher) *holderTracker {
	return &holderTracker{env: e, sessions: sessions, dispatcher: d, awaiting: map[*cursor]struct{}{}, hasUnused: map[*cursor]struct{}{}}
}

// add starts tracking a shared cursor that this leader has just opened, or that has just changed from exclusive to shared.
// holders are the routers that the state machine lists for the cursor. Messages that an earlier leader may have dispatched wait
// until all holders are reconciled; later messages are dispatched at once.
func (t *holderTracker) add(c *cursor, holders []shard.Holder) {
	c.holders = map[peer.RouterID]*holder{}
	t.awaiting[c] = struct{}{}
	for _, stored := range holders {
		id := peer.RouterID{Router: stored.Router, Incarnation: stored.Incarnation}
		h := &holder{RouterID: id, joined: true, inherited: true, unusedSince: t.epoch.Now()}
		c.holders[h.RouterID] = h
	}
	for _, m := range c.members {
		// The cursor has just changed from exclusive to shared, and m is the formerly exclusive consumer.
		m.holder = c.holders[m.RouterID]
		m.holder.members++
		if m.link != nil && m.link.state == linkLoading {
			m.link.loadingFor = m.holder
			m.holder.loading++
		}
	}
	for _, h := range c.holders {
		t.tryReconcile(c, h)
	}
	t.checkAllReconciled(c)
}

func (t *holderTracker) remove(c *cursor) {
	delete(t.awaiting, c)
	delete(t.hasUnused, c)
}

// isAwaiting reports whether c has a holder that is not reconciled.
func (t *holderTracker) isAwaiting(c *cursor) bool {
	_, ok := t.awaiting[c]
	return ok
}

// beginLoading records that a link is attaching, and creates a holder for the link's router if necessary. It reports whether the
// state machine already lists that holder. If not, b gets the operation that adds the holder.
func (t *holderTracker) beginLoading(b *batch.Batch, c *cursor, l *link) (joined bool) {
	id := l.session.RouterID
	h := c.holders[id]
	if h == nil {
		h = &holder{RouterID: id}
		c.holders[id] = h
		t.awaiting[c] = struct{}{}
	}
	h.loading++
	l.loadingFor = h
	if !h.joined && !h.joining {
		h.joining = true
		b.Cmd.JoinShared = append(b.Cmd.JoinShared, &shard.JoinShared{
			Sub: c.sub, Router: h.Router, Incarnation: h.Incarnation, HighWaterMark: t.dispatcher.marks.initial(c),
		})
	}
	return h.joined
}

// joinApplied records that a router has been committed as a holder.
func (t *holderTracker) joinApplied(c *cursor, id peer.RouterID) {
	if h := c.holders[id]; h != nil {
		h.joined = true
		h.joining = false
	}
}

// endLoading undoes beginLoading when a link has attached or has ended. If this was the router's last attaching link, the router
// may now be reconciled.
func (t *holderTracker) endLoading(l *link) {
	h := l.loadingFor
	if h == nil {
		return
	}
	l.loadingFor = nil
	h.loading--
	if l.cursor != nil {
		t.tryReconcile(l.cursor, h)
	}
}

// memberUnlinked is called when a member (a consumer of the cursor) has lost its link. If only the router's session with the
// leader was lost, the member keeps its deliveries and its position among the consumers until the router reattaches.
func (t *holderTracker) memberUnlinked(c *cursor, m *member, sessionLost bool) {
	if sessionLost {
		m.holder.reconciled = false
		m.holder.interrupted = false
		t.awaiting[c] = struct{}{}
		return
	}
	t.dispatcher.leave(c, m)
	t.checkUnused(c, m.holder)
}

// removeUnlinked removes the consumers at the router h that lost their link with the router's session and have not been
// reattached. Their messages are then redelivered.
func (t *holderTracker) removeUnlinked(c *cursor, h *holder) {
	for _, m := range c.members {
		if m.holder == h && m.link == nil {
			t.dispatcher.leave(c, m)
		}
	}
}

func (t *holderTracker) checkUnused(c *cursor, h *holder) {
	if h.members == 0 {
		h.unusedSince = t.epoch.Now()
		t.hasUnused[c] = struct{}{}
	}
}

// reattachDone handles pb.ReattachDone, which means that a router has sent an attach for each of its links. Those attaches may
// still be queued, so the report is queued too, for processReattached.
func (t *holderTracker) reattachDone(s *session) { t.reattached = append(t.reattached, s) }

func (t *holderTracker) processReattached() {
	for _, s := range t.reattached {
		if s.Reattached {
			continue // the loops below can be long, so a faulty router must not be able to repeat them
		}
		s.Reattached = true
		for c := range t.awaiting {
			if h := c.holders[s.RouterID]; h != nil {
				t.tryReconcile(c, h)
			}
		}
		// If the session has closed in the meantime, its attaches were discarded, and the router may still have those links.
		if !s.Closed {
			t.removeUnlinkedExclusive(s)
		}
	}
	t.reattached = queue.Emptied(t.reattached)
}

// removeUnlinkedExclusive takes back the deliveries of the exclusive links that a router had in an earlier session, and has not
// reattached in the session s. For example, the router has restarted, or has lost the permission for the subscription. Otherwise
// the messages would stay in flight, and exempt from max-messages and from their TTL, until the subscription's next attach.
//
// Unlike the holder of a shared cursor, an absent router keeps its deliveries even after its lease has ended. No other consumer
// is waiting for those messages, and the link may return from a long partition with their outcomes.
func (t *holderTracker) removeUnlinkedExclusive(s *session) {
	for _, c := range t.dispatcher.cursors {
		if c.shared || c.links > 0 {
			continue
		}
		// A process that has been replaced can still connect, but knows nothing about the links of its successor.
		if m := c.soleMember(); m != nil && m.Router == s.Router && m.Incarnation <= s.Incarnation {
			t.dispatcher.marks.interrupt(c, nil) // the consumer may have seen the messages (G4)
			t.dispatcher.leave(c, m)
		}
	}
}

// tryReconcile marks h as reconciled once the router has reattached all links that it still has. A consumer of h that has no link
// by then is gone, so tryReconcile removes that consumer, and its messages are redelivered.
func (t *holderTracker) tryReconcile(c *cursor, h *holder) {
	s := t.sessions.Find(h.Router)
	// The router must not have restarted, must have sent ReattachDone, and must have no link that is still attaching.
	if h.reconciled || h.loading > 0 || s == nil || s.Incarnation != h.Incarnation || !s.Reattached {
		return
	}
	h.reconciled = true
	t.removeUnlinked(c, h)
	t.checkUnused(c, h)
	t.checkAllReconciled(c)
}

// checkAllReconciled lets the cursor send everything once all holders are reconciled.
func (t *holderTracker) checkAllReconciled(c *cursor) {
	for _, h := range c.holders {
		if !h.reconciled {
			return
		}
	}
	delete(t.awaiting, c)
	t.dispatcher.coreOf(c).Reconciled()
	t.dispatcher.wake(c)
}

// removeDeadHolder removes a holder that will never reattach, so that the holder's messages are redelivered.
func (t *holderTracker) removeDeadHolder(c *cursor, h *holder) {
	t.log.Info("router is dead; redelivering its unacknowledged messages",
		"subscription", c.name, "router", h.Router, "incarnation", h.Incarnation)
	// A dead router reports no outcomes, but its consumers may have seen messages. So raise the delivery-count of each message
	// that the router may have held (G4).
	t.dispatcher.marks.interrupt(c, h)
	t.removeUnlinked(c, h)
	t.leave(c, h)
	t.checkAllReconciled(c)
}

// leave removes h from the cursor, and schedules the removal of h from the state machine.
func (t *holderTracker) leave(c *cursor, h *holder) {
	delete(c.holders, h.RouterID)
	t.leaving = append(t.leaving, leavingHolder{c, h})
}

// collect adds the removal of the leaving holders to the batch. The high-water mark (the seq up to which the cursor may send) can
// be ahead of what was actually sent, and a later leader flags the unsettled messages up to the mark as redelivered. So each
// removal carries the last seq that was sent, and removing the cursor's last holder lowers the mark to that seq.
func (t *holderTracker) collect(b *batch.Batch) {
	for _, x := range t.leaving {
		c, h := x.cursor, x.holder
		if c.holders[h.RouterID] != nil || !t.dispatcher.isLive(c) {
			continue // the router is back, or the subscription was removed
		}
		b.Cmd.LeaveShared = append(b.Cmd.LeaveShared, &shard.LeaveShared{
			Sub: c.sub, Router: h.Router, Incarnation: h.Incarnation, HighWaterMark: c.maxDispatchedSeq(),
		})
		t.proposedLeaves = append(t.proposedLeaves, c)
	}
	t.leaving = queue.Emptied(t.leaving)
}

func (t *holderTracker) applied() {
	for _, c := range t.proposedLeaves {
		if cur, ok := t.machine.Cursor(c.sub); ok {
			c.highWaterMark = cur.HighWaterMark
			c.mark.wanted = 0
			c.mark.byPriority = cur.PriorityMarks
			c.mark.wantedByPriority = nil
			t.dispatcher.wake(c) // A link that attached while the command was in flight may need the lowered mark raised again.
		}
	}
	t.proposedLeaves = queue.Emptied(t.proposedLeaves)
}

// holderLinger is how long a router stays a holder without links, so that short-lived links cost no commands.
const holderLinger = time.Second

// removeUnused removes the holders that have had no links for at least the given duration.
func (t *holderTracker) removeUnused(linger time.Duration) {
	for c := range t.hasUnused {
		lingering := false
		for _, h := range c.holders {
			switch {
			case h.members > 0 || h.loading > 0 || !h.joined:
				// The holder is in use, or is still joining.
			case !h.reconciled || t.epoch.Now().Sub(h.unusedSince) < linger:
				// An unreconciled holder stays regardless of the time, because it may have unreported deliveries.
				lingering = true
			default:
				t.leave(c, h)
			}
		}
		if !lingering {
			delete(t.hasUnused, c)
		}
	}
}

// hasUncommittedLeaves reports whether a holder has been removed here, but not yet from the state machine.
func (t *holderTracker) hasUncommittedLeaves() bool {
	return len(t.leaving) > 0 || len(t.proposedLeaves) > 0
}

// tick removes unused holders, and checks whether absent holders are dead.
func (t *holderTracker) tick() {
	t.removeUnused(holderLinger)
	absent := map[peer.RouterID]struct{}{}
	for c := range t.awaiting {
		for id, h := range c.holders {
			switch s := t.sessions.Find(id.Router); {
			case h.reconciled || (s != nil && s.Incarnation == id.Incarnation):
				// The router is reconciled, or is connected and about to reattach its links.
			case s != nil && s.Incarnation > id.Incarnation:
				// The router has restarted, so the process that held the deliveries is gone.
				t.removeDeadHolder(c, h)
			default:
				// The router may be dead, or only partitioned from this leader. Meta knows whether the router still has a lease.
				absent[id] = struct{}{}
			}
		}
	}
	if len(absent) > 0 && t.cfg.Meta != nil && !t.querying {
		t.querying = true
		t.epoch.Go(func() { t.queryDeadRouters(absent) })
	}
}

// deadQueryTimeout bounds queryDeadRouters. The next tick tries again.
const deadQueryTimeout = 5 * time.Second

// queryDeadRouters asks meta which of the absent routers have lost their lease. It runs off the loop.
func (t *holderTracker) queryDeadRouters(absent map[peer.RouterID]struct{}) {
	ctx, cancel := context.WithTimeout(t.epoch.Context(), deadQueryTimeout)
	defer cancel()
	routers := make([]*pb.RouterIncarnation, 0, len(absent))
	for id := range absent {
		routers = append(routers, &pb.RouterIncarnation{Router: id.Router, Incarnation: id.Incarnation})
	}
	resp, err := rpc.Call[*pb.FindDeadRoutersResponse](ctx, t.cfg.Meta, rpc.MetaGroup, &pb.FindDeadRoutersRequest{Routers: routers})
	t.epoch.Post(func() {
		t.querying = false
		if err != nil {
			t.log.Debug("cannot ask meta for dead routers", "error", err)
			return
		}
		for _, r := range resp.Dead {
			t.routerDied(peer.RouterID{Router: r.Router, Incarnation: r.Incarnation})
		}
	})
}

func (t *holderTracker) routerDied(id peer.RouterID) {
	if s := t.sessions.Find(id.Router); s != nil && s.Incarnation == id.Incarnation {
		return // the router has reconnected in the meantime
	}
	for c := range t.awaiting {
		if h := c.holders[id]; h != nil && !h.reconciled {
			t.removeDeadHolder(c, h)
		}
	}
}
