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

// admissionQueue decides which waiting messages go next when the store has room again. A message that is to be stored needs the
// store's permission, called admission. While the store has no room, the message waits in its route, which carries one
// publisher's messages to one address, in order. A turn is one chance for a route to send its waiting messages.
//
// Users are served round-robin, and so are the routes of one user. A publisher therefore waits for about one message of each
// other user, regardless of how many connections and queued messages the other users have. For example, if user A has 100 waiting
// routes and user B has 1, B's route is served after at most one turn of A, not after 100.
type admissionQueue struct {
	routes  syncutil.Set[*route]   // routes with waiting messages
	commits syncutil.Set[*Posting] // transactions whose commit waits for admission

	// clock shares a user's turns fairly among that user's routes. It is a virtual time, measured in bytes. A route that sends n
	// bytes gets clock + n as its route.nextTurn. Routes are served in order of nextTurn plus the size of their first waiting
	// message. So with equal nextTurn, a 1 KiB message goes before a 1 MiB message. Only Manager.Run uses clock.
	clock uint64

	// admittedBytes is the size of the messages that the store has admitted but not yet received. Admission reserves no space,
	// and the reader goroutines of all connections ask for it concurrently, so the store could promise the same free space to
	// every reader. admissionQueue.enter limits that overcommitment by bounding admittedBytes.
	admittedBytes atomic.Int64
}

const (
	// turnBytes is how much a route sends in one turn, unless a single message is larger.
	turnBytes = 64 << 10
	// smallMessage is the size in bytes up to which a message does not count in admissionQueue.admittedBytes.
	smallMessage = 4 << 10
)

// enter reports whether an admitted message may go to the store without waiting for a turn. If so, the caller must call
// admissionQueue.leave after passing the message to the store.
func (q *admissionQueue) enter(size int64) bool {
	if size <= smallMessage {
		return true
	}
	// Compare only the other messages' bytes with the bound, so that a message of any size can enter if it is alone.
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

// retry offers each route one turn, and reports whether any route sent a message. Only Manager.Run calls retry.
func (q *admissionQueue) retry() (again bool) {
	// Commits go before the routes, oldest first. They cannot starve the routes, because Posting.reserve bounds the bytes that
	// each user commits at a time.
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
	// Group the routes by user. Each user's routes stay sorted by turnEnd.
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
	// Serve the users in random order, because the first user may take all the room that the store has. Putting the most recently
	// served user last would be unfair, because each shard has its own room: a user who is served often at shard 1 would always
	// be last at shard 2 as well.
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

// giveTurn tries one user's routes in order, until a route sends something. It returns the routes that it has not tried, for the
// next round of admissionQueue.retry.
func (q *admissionQueue) giveTurn(routes []*route) (rest []*route, sent bool) {
	for i, r := range routes {
		bytes := r.retry()
		q.routes.RemoveIf(r, func(r *route) bool {
			r.p.mu.Lock()
			defer r.p.mu.Unlock()
			return len(r.blocked) == 0
		})
		if bytes > 0 {
			// A route that has been idle has a nextTurn far behind q.clock. Compute the new nextTurn from q.clock rather than
			// from that old value. Otherwise the route would go ahead of the user's other routes until it had caught up.
			q.clock = max(q.clock, r.nextTurn)
			r.nextTurn = q.clock + uint64(bytes)
			return routes[i+1:], true
		}
	}
	return nil, false
}

// uplinkWindow bounds the bytes that one user of an edge router has in flight on the uplink, the edge's connection to an interior
// router. All clients of an edge share the uplink, so the interior router cannot throttle just one of them. The edge therefore
// holds back the messages of a user who has reached the bound.
const uplinkWindow = 8 << 20

// usesUplinkWindow reports whether m counts against uplinkWindow. At an edge, m counts if it is accepted as soon as it is stored
// or queued for a subscriber (OnEnqueue). A message whose outcome comes from a consumer, as at an anycast address, does not
// count, because the consumer could keep the window occupied indefinitely.
func (r *route) usesUplinkWindow(m *message) bool {
	uplink := r.p.manager.uplink
	return uplink != nil && (m.OnEnqueue || r.isStored()) && !uplink.IsAnycast(r.address.Name)
}

// uplinkWindowClosed reports whether m must wait for room in uplinkWindow. Small messages never wait. A route with nothing in
// flight may exceed the window by one message, so that a slow address does not block the user's other addresses. That exception
// ends when the user has three times uplinkWindow (24 MiB) in flight.
func (r *route) uplinkWindowClosed(m *message) bool {
	limit := int64(uplinkWindow)
	switch {
	case m.Content.Size() <= smallMessage && !m.IsStream():
		return false
	case r.atUplink.Load() == 0:
		limit *= 3
	case m.IsLarge():
		// A large message travels on a separate link, so it must wait until the route has nothing in flight. Otherwise it could
		// overtake the earlier messages (G3).
		return true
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
	// Retry at once, because the store may have gained room after the caller asked and before r was registered.
	mgr.AdmissionChanged()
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

// discardBlocked frees the messages that still wait for admission when the router has stopped.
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
