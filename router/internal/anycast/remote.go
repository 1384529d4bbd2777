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

// Anycast between routers. A router does not know the credit of the consumers at other routers, so every send to another router
// is tentative: the receiving router gives the message to a consumer, or sends the message back if no consumer can take it
// immediately.
//
//  1. The sending router sends the first message without credit, as a probe.
//  2. While messages wait, the sending router requests credit, stating the number of messages and the age of the oldest.
//  3. When the consumers have credit, the receiving router grants all of that credit. For 500 ms, it also reserves one credit for
//     each waiting message, so that other senders cannot use it. If several routers compete for the same consumers, the router
//     with the oldest message wins.
//
// For example, router A has 5 waiting messages, and the consumers at router B have 20 credits. B grants A all 20 credits, but
// reserves only 5, so B's own publishers can still use the other 15.
//
// Requests and grants can be stale or lost, so requests are repeated every second, and even a message that was sent with credit
// can come back. The sending router therefore keeps the bytes until it learns that a consumer has the message, and puts a message
// that comes back at its original position in the backlog.

// CreditRequest tells another router about the messages that wait for that router's consumers.
type CreditRequest struct {
	Waiting int   `json:"n,omitempty"`  // number of messages; 0 cancels the request
	Age     int64 `json:"ms,omitempty"` // age of the oldest message, in milliseconds
}

const (
	maxGrant        = 1000                   // the most credit in one grant
	requestInterval = time.Second            // how often a request is repeated
	reservationTTL  = 500 * time.Millisecond // how long granted credit is reserved
)

// isRemote reports whether a receiver is another router. Otherwise it is a *subscriber.Subscriber.
func isRemote(q delivery.Receiver) bool {
	_, is := q.(*neighbor.Link)
	return is
}

func indexOf(peers []*neighbor.Link, q delivery.Receiver) int {
	link, _ := q.(*neighbor.Link)
	return slices.Index(peers, link)
}

// remoteState is what a balancer, which distributes the messages of one address, knows about the consumers at another router.
type remoteState struct {
	credit      int       // granted and not yet used
	tentative   int       // number of copies sent to the other router that it may still send back
	requestedAt time.Time // time of the outstanding request; zero if there is none
	requested   int       // number of messages that were waiting at requestedAt
	// awaitsTentative means that a grant arrived while copies were tentative. The grant is not used until no copy is tentative,
	// because if one of those copies came back, a message sent with the new credit would have overtaken it.
	awaitsTentative bool
	// full means that the router's consumers can take nothing, because a message was sent back or a request timed out.
	full bool
}

// NearTimeout applies to a closest address, which sends each message to the nearest consumer that has credit. It is how long a
// balancer waits for a nearer router to grant credit before using a farther router.
//
// The timeout applies to each credit request, and also to each message's total wait. Without the limit on the total wait, a
// nearer router that answers every request in time, but takes only one message each time, could delay the backlog indefinitely.
const NearTimeout = 200 * time.Millisecond

// awaitingGrantLocked reports whether a closest address should wait for q's router to grant credit.
func (bl *balancer) awaitingGrantLocked(q delivery.Receiver) bool {
	remote := bl.remotes[q]
	if bl.balanced || remote == nil || remote.full {
		return false
	}
	// A router that leaves a credit request unanswered for NearTimeout counts as full until its next grant arrives.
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
	since      time.Time // when the requesting router's oldest message began to wait
	receivedAt time.Time
}

// reservation is local credit that was granted to another router, and that is withheld from other senders until used or expired.
type reservation struct {
	copies int
	since  time.Time
}

// maySendRemoteLocked reports whether another message may be sent to q's router. If the lack of credit prevents that,
// maySendRemoteLocked requests credit.
func (bl *balancer) maySendRemoteLocked(q delivery.Receiver) bool {
	remote := bl.remotes[q]
	if remote == nil {
		remote = &remoteState{}
		bl.remotes[q] = remote
	}
	switch {
	case remote.awaitsTentative:
		// An earlier message may still be sent back, and the new message would then have overtaken it.
		return false
	case remote.credit > 0:
		return true
	case remote.requestedAt.IsZero() && remote.tentative == 0:
		// No request or tentative copy is outstanding, so send one message as a probe, which saves the round trip of a request.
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
	// Report at least 1 message, because a count of 0 would cancel the request. The backlog can be empty here, since Offer tries
	// to send a message before queuing it.
	s := CreditRequest{Waiting: max(bl.waiting.len(), 1)}
	if bl.waiting.len() > 0 {
		s.Age = now.Sub(bl.waiting.first().since).Milliseconds()
	}
	remote.requestedAt = now
	remote.requested = s.Waiting
	bl.group.peers.RequestCredit(q.(*neighbor.Link).Node, bl.address.Name, s)
}

// beginTentativeLocked records that d is being sent to another router, uses one credit, and retains d's bytes in case the copy is
// sent back.
func (bl *balancer) beginTentativeLocked(q delivery.Receiver, d *delivery.Delivery) {
	d.Retain()
	d.Tentative = true
	remote := bl.remotes[q]
	remote.tentative++
	remote.credit = max(remote.credit-1, 0)
}

// releaseTentativeLocked ends the tentative send of a message that will not be sent back, and releases the retained bytes.
func (bl *balancer) releaseTentativeLocked(q delivery.Receiver, d *delivery.Delivery) {
	if d.Tentative {
		bl.endTentativeLocked(q, d)
		d.Release()
	}
}

// endTentativeLocked records that d is no longer tentative. The result wait is normally true. It is false if a grant from q was
// on hold until no copy was tentative (remoteState.awaitsTentative), and d was the last such copy. Sending to q can then resume.
func (bl *balancer) endTentativeLocked(q delivery.Receiver, d *delivery.Delivery) (wait bool) {
	d.Tentative = false
	remote := bl.remotes[q]
	if remote == nil {
		return true
	}
	remote.tentative--
	wait = !remote.awaitsTentative || remote.tentative > 0
	remote.awaitsTentative = remote.awaitsTentative && remote.tentative > 0
	return wait
}

// Placed implements delivery.Balancer. It records that q's router has given d to a consumer, and so will not send d back.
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

// TakeBack implements delivery.Balancer. It requeues d, which q's router has sent back. TakeBack returns false if d is no longer
// tentative or the balancer is closed.
func (bl *balancer) TakeBack(q delivery.Receiver, d *delivery.Delivery) bool {
	bl.mu.Lock()
	if !d.Tentative || bl.closed {
		bl.mu.Unlock()
		return false
	}
	// The bytes that beginTentativeLocked retained are not released, because the backlog takes over that reference.
	bl.endTentativeLocked(q, d)
	bl.decUnsettledLocked(q) // Stop counting d against q before requeuing d, which may then be sent to another receiver at once.
	d.AddPart()
	bl.waiting.putBack(d)
	if remote := bl.remotes[q]; remote != nil {
		// The consumers at q's router can take nothing at the moment, so any remaining credit is stale.
		remote.credit = 0
		remote.full = true
		bl.requestCreditLocked(q, remote)
	}
	bl.mu.Unlock()
	bl.wake()
	return true
}

// HandleGrant handles a credit grant from q's router, and sends as many messages as the credit allows.
func (bl *balancer) HandleGrant(q delivery.Receiver, credit int) {
	bl.mu.Lock()
	remote := bl.remotes[q]
	if remote == nil {
		bl.mu.Unlock()
		return // this balancer has not requested credit
	}
	wanted := min(remote.requested, credit) // the credit that the other router has reserved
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
	if unused { // The backlog emptied before the reserved credit was used up. An empty request cancels the reservation at q's router.
		bl.group.peers.RequestCredit(q.(*neighbor.Link).Node, bl.address.Name, CreditRequest{})
	}
}

// pruneLocked drops the state of the routers that are no longer targets of the address.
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
		// Keep the entry while copies are tentative, because endTentativeLocked must still decrement remote.tentative for each
		// copy.
		if remote.tentative == 0 {
			delete(bl.remotes, q)
		}
	}
}

// OfferRemote implements table.Balancer. It handles a message that the router named node has sent to this router's consumers. The
// message is sent back unless a local consumer takes it immediately.
func (bl *balancer) OfferRemote(node string, d *delivery.Delivery, b *endpoint.Batch) {
	d.Assign(bl)
	bl.mu.Lock()
	sent := bl.sendLocked(d, true, b)
	// The message uses one credit of the sending router's reservation, even if the message is sent back. That router may have no
	// reservation, as with a probe. p.copies then becomes -1, and neither branch below is taken.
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
		// Tell the sending router that a consumer has the message, so that the copy is no longer tentative. If the consumer
		// settles quickly, the outcome may be sent in place of this report.
		d.ReportProgress(b)
		d.Distributed(b)
	} else {
		// The result NoReceiver makes the sending router requeue the message.
		d.Finish(delivery.NoReceiver, nil, b)
		d.Refuse(delivery.NoReceiver, nil, b)
	}
	if last {
		// The reservation is used up, so retry what it may have delayed: local messages, and consumers' drain requests (see
		// Drain).
		bl.dispatch()
	}
}

// HandleRequest handles a credit request from another router. The request replaces that router's earlier request, and ends any
// reservation for that router.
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

// grantLocked grants the local consumers' credit to other routers, starting with the router that has the oldest message. It stops
// when no credit is free, or when a local message is older than the remaining requests.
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
			// A local message is the oldest, so the local backlog gets the credit first.
			return
		}
		free := bl.freeLocked()
		if free <= 0 {
			return
		}
		delete(bl.requests, first)
		// Grant all free credit, but reserve only as much as the requesting router has messages waiting.
		if bl.group.peers.GrantCredit(first, bl.address.Name, free) {
			bl.reservations[first] = reservation{min(free, s.waiting), time.Now()}
		}
	}
}

// allReservedLocked reports whether all local credit is reserved for other routers.
func (bl *balancer) allReservedLocked() bool { return len(bl.reservations) > 0 && bl.freeLocked() <= 0 }

// freeLocked returns the local consumers' credit, up to maxGrant, minus the reservations. It also drops expired reservations.
func (bl *balancer) freeLocked() (free int) {
	bl.refillLocked()
	skipsLocal := bl.address.Targets().SkipLocal
	// The loop runs backwards, because remove moves the last consumer into the freed position.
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

// Drain reports whether a consumer's request to use up or give back its credit (a drain, 2.6.7) may be completed now. If credit
// is reserved for another router, that router's messages still need the credit. Drain then returns false, and the balancer
// completes the drain when the reservations have ended.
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
		bl.freeLocked() // called only for its side effect of dropping expired reservations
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
