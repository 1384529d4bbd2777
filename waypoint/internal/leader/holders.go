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

// holderTracker tracks the routers that may hold deliveries of shared cursors.
//
// The state machine records routers, not links, so that links can come and go without a command. A router is committed
// as a holder before it gets its first delivery, and only the router knows which of its links has which message. After
// a leader change or the loss of a session, a message that may be with a router goes to no other router until that
// router has reattached its links and sent ReattachDone, or is known to be dead because it has restarted or lost its
// lease.
type holderTracker struct {
	*env
	sessions   *peer.Table
	dispatcher *dispatcher

	awaiting   map[*cursor]struct{} // have a holder that is not reconciled
	hasUnused  map[*cursor]struct{} // have a holder without links
	reattached []*session           // have sent ReattachDone since the last batch
	leaving    []leavingHolder      // for the next batch
	querying   bool                 // queryDeadRouters is running

	proposedLeaves []*cursor
}

// holder is a router that may hold deliveries of one shared cursor.
type holder struct {
	peer.RouterID
	joined      bool // it is in the state machine
	inherited   bool // it was a holder under the previous leader
	joining     bool // the batch adds it to the state machine
	reconciled  bool // every delivery that it holds is known to the cursor
	loading     int  // its links that are not yet attached
	members     int
	unusedSince time.Time // when members became 0
}

type leavingHolder struct {
	cursor *cursor
	holder *holder
}

func newHolderTracker(e *env, sessions *peer.Table, d *dispatcher) *holderTracker {
	return &holderTracker{env: e, sessions: sessions, dispatcher: d, awaiting: map[*cursor]struct{}{}, hasUnused: map[*cursor]struct{}{}}
}

// add starts tracking a new shared cursor. Messages that an earlier leader may have dispatched wait until all holders are
// reconciled; later messages are dispatched at once.
func (t *holderTracker) add(c *cursor, holders []shard.Holder) {
	c.holders = map[peer.RouterID]*holder{}
	t.awaiting[c] = struct{}{}
	for _, stored := range holders {
		id := peer.RouterID{Router: stored.Router, Incarnation: stored.Incarnation}
		h := &holder{RouterID: id, joined: true, inherited: true, unusedSince: t.epoch.Now()}
		c.holders[h.RouterID] = h
	}
	for _, m := range c.members {
		// The cursor was exclusive until now, and this is its link.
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

// beginLoading registers a new link with its router's holder. It reports whether the router is a committed holder
// already; if not, the batch makes it one.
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

// endLoading is called when a link has attached or has ended.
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

// memberUnlinked is called when a member has lost its link. If only the session was lost, the member keeps its deliveries
// and its place until its router reattaches.
func (t *holderTracker) memberUnlinked(c *cursor, m *member, sessionLost bool) {
	if sessionLost {
		m.holder.reconciled = false
		t.awaiting[c] = struct{}{}
		return
	}
	t.dispatcher.leave(c, m)
	t.checkUnused(c, m.holder)
}

// removeUnlinked gives up on the members that h has not reattached, and redelivers what they held.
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

// reattachDone handles a router's statement that it has reattached all of its links. It takes effect in
// processReattached, after the attaches that preceded it.
func (t *holderTracker) reattachDone(s *session) { t.reattached = append(t.reattached, s) }

func (t *holderTracker) processReattached() {
	for _, s := range t.reattached {
		s.Reattached = true
		for c := range t.awaiting {
			if h := c.holders[s.RouterID]; h != nil {
				t.tryReconcile(c, h)
			}
		}
	}
	t.reattached = queue.Emptied(t.reattached)
}

// tryReconcile marks a holder as reconciled once all of its links are attached. The deliveries of links that it has not
// reattached are then redelivered.
func (t *holderTracker) tryReconcile(c *cursor, h *holder) {
	s := t.sessions.Find(h.Router)
	// The leader knows all deliveries of a router only when that same process has sent ReattachDone, and each of its
	// links has finished attaching.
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

// removeDeadHolder removes a holder that will never reattach, and redelivers what it held.
func (t *holderTracker) removeDeadHolder(c *cursor, h *holder) {
	t.log.Info("router is dead; redelivering its unacknowledged messages",
		"subscription", c.name, "router", h.Router, "incarnation", h.Incarnation)
	// A dead router reports no outcomes, so the leader records an attempt for the messages that it may have held (G4).
	t.dispatcher.marks.interrupt(c, h)
	t.removeUnlinked(c, h)
	t.leave(c, h)
	t.checkAllReconciled(c)
}

// leave removes a holder, and schedules its removal from the state machine.
func (t *holderTracker) leave(c *cursor, h *holder) {
	delete(c.holders, h.RouterID)
	t.leaving = append(t.leaving, leavingHolder{c, h})
}

// collect adds the holders that have left to the batch. The last one to leave lowers the high-water mark, as a detach does.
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
			t.dispatcher.wake(c) // a link that has joined since may need a higher mark
		}
	}
	t.proposedLeaves = queue.Emptied(t.proposedLeaves)
}

// holderLinger is how long a router stays a holder without links, so that short-lived links cost no commands.
const holderLinger = time.Second

// removeUnused removes the holders that have had no links for at least linger.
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

// tick removes unused holders and finds out whether absent ones are dead.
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
				// The router may be dead or only cut off from this leader. Meta knows whether it still has its lease.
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
		return // it has reconnected in the meantime
	}
	for c := range t.awaiting {
		if h := c.holders[id]; h != nil && !h.reconciled {
			t.removeDeadHolder(c, h)
		}
	}
}
