package publisher

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// admissionQueue decides whose messages go next when the store has room again.
//
// Users take turns, and so do the routes of one user. A publisher therefore waits for about one message of each other
// user, however many connections those have and however much they have queued.
type admissionQueue struct {
	routes  syncutil.Set[*route]   // with messages that wait
	commits syncutil.Set[*Posting] // that wait

	// clock orders the turns, in bytes (fair queuing). A route's next turn is later by as much as it has just
	// sent, and the turn that would end first goes first. So small messages pass large ones. It is owned by Manager.Run.
	clock uint64

	// admittedBytes is the size of the messages that the store has admitted but not yet got. Readers ask concurrently, so
	// without a bound all of them could be admitted to the same free space.
	admittedBytes atomic.Int64
}

const (
	// turnBytes is how much a route sends in one turn, unless a single message is larger.
	turnBytes = 64 << 10
	// smallMessage is the size up to which a message does not count in admissionQueue.entering.
	smallMessage = 4 << 10
)

// enter reports whether an admitted message may go to the store without taking a turn. If so, leave must follow.
func (q *admissionQueue) enter(size int64) bool {
	if size <= smallMessage {
		return true
	}
	// The message's own size does not count, so a message of any size can enter alone.
	if others := q.admittedBytes.Add(size) - size; others >= delivery.MaxInline/2 {
		q.admittedBytes.Add(-size)
		return false
	}
	return true
}

func (q *admissionQueue) leave(size int64) {
	if size > smallMessage {
		q.admittedBytes.Add(-size)
	}
}

// retry offers each route one turn, and reports whether any took it. Only Manager.Run calls it.
func (q *admissionQueue) retry() (again bool) {
	// Commits go first, oldest first. Their window (see Posting.reserve) keeps them from displacing the routes.
	commits := q.commits.List()
	slices.SortFunc(commits, func(a, b *Posting) int { return a.commit.deadline.Compare(b.commit.deadline) })
	for _, t := range commits {
		t.retry()
	}

	routes := q.routes.List()
	for _, r := range routes {
		r.turnEnd = r.nextTurn + r.firstBlockedSize()
	}
	slices.SortFunc(routes, func(a, b *route) int { return cmp.Compare(a.turnEnd, b.turnEnd) })
	// Group the routes by user. Each user's routes stay in the order of their turns.
	var users [][]*route
	index := map[*buffer.UserMemory]int{}
	for _, r := range routes {
		i, known := index[r.p.memory]
		if !known {
			i = len(users)
			index[r.p.memory] = i
			users = append(users, nil)
		}
		users[i] = append(users[i], r)
	}
	// The first user may get all the room. A fixed order, such as by last turn, would let a user's traffic to one shard
	// cost it its turns at another.
	rand.Shuffle(len(users), func(i, j int) { users[i], users[j] = users[j], users[i] })
	// In each round, every user sends on one route.
	for len(users) > 0 {
		for i, waiting := range users {
			var sent bool
			users[i], sent = q.giveTurn(waiting)
			again = again || sent
		}
		users = slices.DeleteFunc(users, func(waiting []*route) bool { return len(waiting) == 0 })
	}
	return again
}

func (r *route) firstBlockedSize() uint64 {
	r.p.mu.Lock()
	defer r.p.mu.Unlock()
	if len(r.blocked) == 0 {
		return 0
	}
	return uint64(r.blocked[0].Content.Size())
}

// giveTurn lets the first route that can send do so, and returns the routes after it.
func (q *admissionQueue) giveTurn(routes []*route) (rest []*route, sent bool) {
	for i, r := range routes {
		bytes := r.retry()
		q.routes.RemoveIf(r, func(r *route) bool {
			r.p.mu.Lock()
			defer r.p.mu.Unlock()
			return len(r.blocked) == 0
		})
		if bytes > 0 {
			// The next turn is counted from the clock, so a route cannot save up turns while it is idle.
			q.clock = max(q.clock, r.nextTurn)
			r.nextTurn = q.clock + uint64(bytes)
			return routes[i+1:], true
		}
	}
	return nil, false
}

// uplinkWindow bounds the bytes that one user of an edge has at the interior router. That router cannot hold back one
// client of an edge, so the excess must wait at the edge.
const uplinkWindow = 8 << 20

// usesUplinkWindow leaves out the messages whose outcome a consumer may delay for as long as it likes.
func (r *route) usesUplinkWindow(m *message) bool {
	uplink := r.p.manager.uplink
	return uplink != nil && (m.OnEnqueue || r.isStored()) && !uplink.IsAnycast(r.address.Name)
}

// uplinkWindowClosed reports whether m must wait. Up to three windows, each route may have one message, so that one
// slow address does not stop the user's others.
func (r *route) uplinkWindowClosed(m *message) bool {
	limit := int64(uplinkWindow)
	switch {
	case m.Content.Size() <= smallMessage && !m.IsStream():
		return false
	case r.atUplink.Load() == 0:
		limit *= 3
	case m.IsLarge():
		return true // it gets a link of its own, on which it could overtake the earlier messages (G3)
	}
	return r.p.memory.AtUplink.Load() >= limit && r.usesUplinkWindow(m)
}

func (r *route) enterUplinkWindow(m *message) {
	if r.usesUplinkWindow(m) {
		m.atUplink = true
		r.atUplink.Add(1)
		r.p.memory.AtUplink.Add(int64(m.Content.Size()))
	}
}

func (m *message) leaveUplinkWindow() {
	if !m.atUplink {
		return
	}
	size := m.Content.Size()
	m.publisher.memory.AtUplink.Add(-int64(size))
	if isLast := m.route.atUplink.Add(-1) == 0; isLast || size > smallMessage {
		m.publisher.manager.AdmissionChanged()
	}
}

// block registers a route whose messages wait for admission.
func (mgr *Manager) block(r *route) {
	mgr.admission.routes.Add(r)
	mgr.AdmissionChanged() // it may have changed since it was checked
}

// BlockedAddresses returns the addresses for which publishes wait for the store's admission.
func (mgr *Manager) BlockedAddresses() map[string]bool {
	all := map[string]bool{}
	for _, r := range mgr.admission.routes.List() {
		all[r.address.Name] = true
	}
	return all
}

// BlockedRoutes returns how many pairs of publisher and address have publishes that wait for the store's admission.
func (mgr *Manager) BlockedRoutes() (n int) {
	for _, r := range mgr.admission.routes.List() {
		r.p.mu.Lock()
		if !r.idleLocked() {
			n++
		}
		r.p.mu.Unlock()
	}
	return n
}

// discardBlocked frees the messages that are still blocked when the router has stopped.
func (mgr *Manager) discardBlocked() {
	for _, r := range mgr.admission.routes.List() {
		r.p.mu.Lock()
		held := r.blocked
		r.blocked = nil
		r.p.mu.Unlock()
		for _, m := range held {
			m.Refuse(delivery.Released, nil, nil)
		}
	}
}
