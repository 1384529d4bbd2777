package anycast

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
)

// Anycast between routers. A router does not know the credit of remote consumers, so it lends the first message as a
// probe. The other router gives it to a consumer, or sends it back if none can take it now. While messages then wait,
// the sender requests credit, stating their number and the age of the oldest. The other router grants credit when its
// consumers have some, and reserves it briefly. If several routers compete for the same consumers, the oldest message
// wins.
//
// Requests and grants can be stale or lost. So a lent message that finds no consumer always comes back to its place in
// the backlog, requests are repeated every second, and the sender keeps the bytes until it learns that a consumer has
// the message.

// CreditRequest tells another router about the messages that wait for its consumers.
type CreditRequest struct {
	Waiting int   `json:"n,omitempty"`  // 0 cancels the request
	Age     int64 `json:"ms,omitempty"` // of the oldest message, in milliseconds
}

const (
	maxGrant        = 1000                   // bounds one grant
	requestInterval = time.Second            // how often a request is repeated
	reservationTTL  = 500 * time.Millisecond // how long granted credit is reserved
)

// isRemote reports whether a receiver is another router. Otherwise it is a *subscriber.Subscriber.
func isRemote(q delivery.Receiver) bool {
	_, is := q.(*neighbor.Link)
	return is
}

// indexOf returns the index of q in peers, or -1.
func indexOf(peers []*neighbor.Link, q delivery.Receiver) int {
	link, _ := q.(*neighbor.Link)
	return slices.Index(peers, link)
}

// remoteState is what a balancer knows about the consumers at another router.
type remoteState struct {
	credit          int       // granted and not yet used
	tentative       int       // messages that may still come back
	requestedAt     time.Time // time of the outstanding request; zero if there is none
	requested       int       // messages that were waiting then
	awaitsTentative bool      // the grant arrived during loans; to keep order, sending waits until they have ended
	full            bool      // its consumers take nothing: a message came back, or a request timed out
}

// NearTimeout is how long a closest address waits for a nearer router to grant credit before it uses a farther one. A
// message that has waited this long goes to any router, because the nearer one might always respond in time yet take
// only one message each time.
const NearTimeout = 200 * time.Millisecond

// awaitingGrantLocked reports whether a closest address should wait for q's router to grant credit.
func (bl *balancer) awaitingGrantLocked(q delivery.Receiver) bool {
	remote := bl.remotes[q]
	if bl.balanced || remote == nil || remote.full {
		return false
	}
	// A router that leaves a request unanswered for nearTimeout counts as full until its next grant.
	remote.full = !remote.requestedAt.IsZero() && time.Since(remote.requestedAt) >= bl.group.nearTimeout
	return !remote.full
}

// preferNearerLocked reports whether the oldest message should wait for a router that is nearer than q's.
func (bl *balancer) preferNearerLocked(q delivery.Receiver) bool {
	targets := bl.address.Targets()
	if bl.balanced || !isRemote(q) || targets.Locations == nil || time.Since(bl.waiting.first().since) >= bl.group.nearTimeout {
		return false
	}
	at := indexOf(targets.Peers, q)
	for i, other := range targets.Peers[:max(at, 0)] {
		if targets.Locations[i].Cost < targets.Locations[at].Cost && bl.awaitingGrantLocked(other) {
			return true
		}
	}
	return false
}

// pendingRequest is a CreditRequest from another router that has not been granted yet.
type pendingRequest struct {
	waiting    int
	since      time.Time // when its oldest message arrived
	receivedAt time.Time
}

// reservation is credit that another router was granted and has not used.
type reservation struct {
	copies int
	since  time.Time
}

// maySendRemoteLocked reports whether another message may be sent to q's router. If it lacks credit, it requests some.
func (bl *balancer) maySendRemoteLocked(q delivery.Receiver) bool {
	remote := bl.remotes[q]
	if remote == nil {
		remote = &remoteState{}
		bl.remotes[q] = remote
	}
	switch {
	case remote.awaitsTentative:
		// An earlier message may still come back, and this one would overtake it.
		return false
	case remote.credit > 0:
		return true
	case remote.requestedAt.IsZero() && remote.tentative == 0:
		// Nothing is outstanding, so one message goes as a probe. That saves the round trip of a request.
		return true
	}
	bl.requestCreditLocked(q, remote)
	return false
}

func (bl *balancer) requestCreditLocked(q delivery.Receiver, remote *remoteState) {
	now := time.Now()
	if !remote.requestedAt.IsZero() && now.Sub(remote.requestedAt) < requestInterval {
		return
	}
	// The message that is being offered may not be in the backlog yet, and a count of 0 would cancel the request.
	s := CreditRequest{Waiting: max(bl.waiting.len(), 1)}
	if bl.waiting.len() > 0 {
		s.Age = now.Sub(bl.waiting.first().since).Milliseconds()
	}
	remote.requestedAt = now
	remote.requested = s.Waiting
	bl.group.peers.RequestCredit(q.(*neighbor.Link).Node, bl.address.Name, s)
}

// beginTentativeLocked records that d is being sent to another router, and retains its bytes.
func (bl *balancer) beginTentativeLocked(q delivery.Receiver, d *delivery.Delivery) {
	d.Retain()
	d.Tentative = true
	remote := bl.remotes[q]
	remote.tentative++
	remote.credit = max(remote.credit-1, 0)
}

// releaseTentativeLocked ends the loan of a message that will not come back.
func (bl *balancer) releaseTentativeLocked(q delivery.Receiver, d *delivery.Delivery) {
	if d.Tentative {
		bl.endTentativeLocked(q, d)
		d.Release()
	}
}

// endTentativeLocked ends the loan of d. It returns false if sending to q was waiting only for that.
func (bl *balancer) endTentativeLocked(q delivery.Receiver, d *delivery.Delivery) (wait bool) {
	d.Tentative = false
	remote := bl.remotes[q]
	if remote == nil {
		return true
	}
	remote.tentative--
	// The end of the last loan unblocks a grant that arrived during the loans.
	wait = !remote.awaitsTentative || remote.tentative > 0
	remote.awaitsTentative = remote.awaitsTentative && remote.tentative > 0
	return wait
}

// Placed implements delivery.Balancer.
func (bl *balancer) Placed(q delivery.Receiver, d *delivery.Delivery, b *endpoint.Batch) {
	bl.mu.Lock()
	next := false
	if d.Tentative {
		next = !bl.endTentativeLocked(q, d)
		d.Release()
	}
	bl.mu.Unlock()
	if next {
		bl.Credit(q, b)
	}
}

// TakeBack implements delivery.Balancer. It fails if the loan has ended or the balancer is closed.
func (bl *balancer) TakeBack(q delivery.Receiver, d *delivery.Delivery) bool {
	bl.mu.Lock()
	if !d.Tentative || bl.closed {
		bl.mu.Unlock()
		return false
	}
	bl.endTentativeLocked(q, d) // the loan's reference passes to the backlog
	bl.decUnsettledLocked(q)    // now, because d may be sent elsewhere as soon as it is queued
	d.AddPart()
	bl.waiting.putBack(d)
	if remote := bl.remotes[q]; remote != nil {
		// That router's consumers can take nothing now, so any remaining credit is stale.
		remote.credit = 0
		remote.full = true
		bl.requestCreditLocked(q, remote)
	}
	bl.mu.Unlock()
	bl.wake()
	return true
}

// HandleGrant handles credit from q's router, and sends as many messages as it allows.
func (bl *balancer) HandleGrant(q delivery.Receiver, credit int) {
	bl.mu.Lock()
	remote := bl.remotes[q]
	if remote == nil {
		bl.mu.Unlock()
		return // this balancer has requested none
	}
	wanted := min(remote.requested, credit) // what the other router has reserved
	// A grant replaces any earlier credit, and answers the outstanding request.
	remote.credit = credit
	remote.requestedAt = time.Time{}
	remote.requested = 0
	remote.awaitsTentative = remote.tentative > 0
	remote.full = false
	bl.mu.Unlock()
	bl.Credit(q, nil)
	bl.mu.Lock()
	used := credit - remote.credit
	unused := used < wanted && bl.waiting.len() == 0
	bl.mu.Unlock()
	if unused { // other consumers took the rest, so cancel the reservation
		bl.group.peers.RequestCredit(q.(*neighbor.Link).Node, bl.address.Name, CreditRequest{})
	}
}

// pruneLocked drops the state of the routers that have left.
func (bl *balancer) pruneLocked() {
	queues := bl.address.Targets().Peers
	bl.fairScheduler.prune(queues)
	for q, remote := range bl.remotes {
		if indexOf(queues, q) >= 0 {
			continue
		}
		remote.credit = 0
		remote.requestedAt = time.Time{}
		remote.awaitsTentative = false
		// The state stays while messages are lent, because it counts them.
		if remote.tentative == 0 {
			delete(bl.remotes, q)
		}
	}
}

// OfferRemote implements table.Balancer. The message is sent back unless a local consumer takes it now.
func (bl *balancer) OfferRemote(node string, d *delivery.Delivery, b *endpoint.Batch) {
	d.Assign(bl)
	bl.mu.Lock()
	sent := bl.sendLocked(d, true, b)
	// The message uses one copy of its router's reservation, even if it is sent back. Without a reservation the count
	// becomes negative, and nothing is stored.
	p := bl.reservations[node]
	last := false
	if p.copies--; p.copies > 0 {
		bl.reservations[node] = p
	} else if p.copies == 0 {
		delete(bl.reservations, node)
		last = bl.busyLocked()
	}
	bl.mu.Unlock()
	if sent {
		d.ReportProgress(b) // a consumer has it; a fast one's outcome may replace this state
		d.Distributed(b)
	} else {
		// The other router takes back a copy that had no receiver.
		d.Finish(delivery.NoReceiver, nil, b)
		d.Refuse(delivery.NoReceiver, nil, b)
	}
	if last {
		// The reservation has ended, and may have held up local messages or drains.
		bl.dispatch()
	}
}

// HandleRequest handles a credit request from another router. It replaces that router's earlier request and
// reservation.
func (bl *balancer) HandleRequest(node string, request CreditRequest) {
	bl.mu.Lock()
	_, reserved := bl.reservations[node]
	delete(bl.reservations, node)
	if request.Waiting > 0 {
		now := time.Now()
		bl.requests[node] = pendingRequest{request.Waiting, now.Add(-time.Duration(request.Age) * time.Millisecond), now}
		bl.grantLocked()
	} else {
		delete(bl.requests, node)
	}
	bl.mu.Unlock()
	if reserved {
		// The credit of the old reservation may now be free for local messages and drains.
		bl.dispatch()
	}
}

// grantLocked grants the local consumers' credit to other routers, oldest message first, as long as their messages are
// older than the local ones.
func (bl *balancer) grantLocked() {
	for len(bl.requests) > 0 {
		var first string
		for n, s := range bl.requests {
			if first == "" || s.since.Before(bl.requests[first].since) {
				first = n
			}
		}
		s := bl.requests[first]
		if bl.waiting.len() > 0 && bl.waiting.first().since.Before(s.since) {
			// A local message is the oldest, so it gets the credit first.
			return
		}
		free := bl.freeLocked()
		if free <= 0 {
			return
		}
		delete(bl.requests, first)
		// The router may use all free credit, but only as much as it has messages waiting is withheld from others.
		if bl.group.peers.GrantCredit(first, bl.address.Name, free) {
			bl.reservations[first] = reservation{min(free, s.waiting), time.Now()}
		}
	}
}

// allReservedLocked reports whether all local credit is reserved for other routers.
func (bl *balancer) allReservedLocked() bool { return len(bl.reservations) > 0 && bl.freeLocked() <= 0 }

// freeLocked returns the local consumers' credit, up to maxGrant, minus the reservations. It drops expired
// reservations.
func (bl *balancer) freeLocked() (free int) {
	bl.refillLocked()
	skipsLocal := bl.address.Targets().SkipLocal
	// The loop runs backwards, because remove moves the last consumer into the freed place.
	for i := len(bl.ready.list) - 1; i >= 0 && free < maxGrant && !skipsLocal; i-- {
		q := bl.ready.list[i]
		capacity := q.Capacity(maxGrant - free)
		if capacity == 0 {
			bl.ready.remove(q)
		}
		free += capacity
	}
	for n, p := range bl.reservations {
		if time.Since(p.since) >= reservationTTL {
			delete(bl.reservations, n)
		} else {
			free -= p.copies
		}
	}
	return free
}

// Drain reports whether a consumer's drain request (2.6.7) may be completed now. If credit is reserved for another
// router, it returns false and completes the drain later.
func (bl *balancer) Drain(q *subscriber.Subscriber) bool {
	flows := q.Link.Flows()
	bl.mu.Lock()
	wait := len(bl.reservations) > 0
	if wait {
		bl.drains[q] = flows
	}
	bl.mu.Unlock()
	if wait {
		bl.wake()
	}
	return !wait
}

// completeDrains completes the deferred drains once no reservations remain.
func (bl *balancer) completeDrains() {
	bl.mu.Lock()
	var all map[*subscriber.Subscriber]uint32
	if len(bl.drains) > 0 {
		bl.freeLocked() // drops the expired reservations
		if len(bl.reservations) == 0 {
			all = maps.Clone(bl.drains)
			clear(bl.drains)
		}
	}
	bl.mu.Unlock()
	for q, flows := range all {
		q.Link.DrainedAt(flows, nil)
	}
}
