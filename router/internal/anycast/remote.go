package anycast

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
)

// Messages of an anycast address wait where they were published, until somebody takes them, here or at another node. Who that is no node
// knows of the others, so it asks: the first message is the question itself, and comes back if nobody there takes it now. From then
// on, as long as something waits, it seeks (it has so many, of which the first has waited for so long), is told when consumers there have
// credit, and how much, and sends no more than that. Where messages of several nodes wait for the same consumers the oldest comes first:
// the credit that it is told of is promised to it, and kept for a moment.
//
// What a node tells is true of a moment only, and may be lost. So a copy that finds no consumer always comes back, into its place, and who seeks
// says so again after a second. Until the other node says that a consumer has the copy, its bytes are kept here.

// CreditRequest is what a node tells another of messages that wait for its consumers.
type CreditRequest struct {
	Waiting int   `json:"n,omitempty"`  // 0: none any more
	Age     int64 `json:"ms,omitempty"` // of the first, in milliseconds
}

const (
	maxGrant        = 1000                   // of consumers' credit is told at a time
	requestInterval = time.Second            // what was told may be lost
	reservationTTL  = 500 * time.Millisecond // for as long credit is kept for another node's messages
)

// remoteState is another node, to what waits here.
type remoteState struct {
	credit      int       // copies that consumers there take, as it has told
	lent        int       // copies that no consumer there has, as far as is known
	requestedAt time.Time // since when it is to tell when they take more; else zero
	requested   int       // how many waited then
	awaitLoans  bool      // it was told while copies were lent: the next go when it is known what became of these, which may come back
	full        bool      // consumers there take nothing now: one has come back, or it did not tell for a while
}

// NearTimeout is how long the nearest is waited for, to tell whether consumers there take more, before the next gets it. A message that has waited for so long goes to whoever takes it: the
// nearest may always answer in time, and each time take one.
const NearTimeout = 200 * time.Millisecond

// awaitingGrantLocked tells whether a node may be about to take more, where the nearest who takes a message is to have it.
func (x *anycast) awaitingGrantLocked(o *forward.SendQueue) bool {
	e := x.remotes[o]
	if x.balanced || e == nil || e.full {
		return false
	}
	e.full = !e.requestedAt.IsZero() && time.Since(e.requestedAt) >= x.group.nearTimeout
	return !e.full
}

// preferNearerLocked tells whether the first that waits is to wait on for one who is nearer.
func (x *anycast) preferNearerLocked(o *forward.SendQueue) bool {
	targets := x.address.Targets()
	if x.balanced || !o.Remote() || targets.Locations == nil || time.Since(x.waiting.first().since) >= x.group.nearTimeout {
		return false
	}
	at := slices.Index(targets.Queues, o)
	for i, other := range targets.Queues[:max(at, 0)] {
		if other.Remote() && targets.Location(i).Cost < targets.Location(at).Cost && x.awaitingGrantLocked(other) {
			return true
		}
	}
	return false
}

// pendingRequest is another node, with messages that wait there.
type pendingRequest struct {
	waiting    int
	since      time.Time // when the first of them came
	receivedAt time.Time // when it said so
}

// reservation is what another node was told that it may send, and has not.
type reservation struct {
	copies int
	since  time.Time
}

// mayLendLocked tells whether another node may take one more now. If not it is asked to tell when.
func (x *anycast) mayLendLocked(o *forward.SendQueue) bool {
	e := x.remotes[o]
	if e == nil {
		e = &remoteState{}
		x.remotes[o] = e
	}
	switch {
	case e.awaitLoans:
		return false
	case e.credit > 0 || e.requestedAt.IsZero() && e.lent == 0:
		return true
	}
	x.requestCreditLocked(o, e)
	return false
}

func (x *anycast) requestCreditLocked(o *forward.SendQueue, e *remoteState) {
	now := time.Now()
	if !e.requestedAt.IsZero() && now.Sub(e.requestedAt) < requestInterval {
		return
	}
	s := CreditRequest{Waiting: max(x.waiting.len(), 1)}
	if x.waiting.len() > 0 {
		s.Age = now.Sub(x.waiting.first().since).Milliseconds()
	}
	e.requestedAt, e.requested = now, s.Waiting
	x.group.peers.RequestCredit(o.Node, x.address.Name, s)
}

// lendLocked notes a copy that is on its way to another node.
func (x *anycast) lendLocked(o *forward.SendQueue, d *forward.Delivery) {
	d.Retain()
	d.Lent = true
	e := x.remotes[o]
	e.lent++
	e.credit = max(e.credit-1, 0)
}

// releaseLoanLocked notes that a copy will not come back.
func (x *anycast) releaseLoanLocked(o *forward.SendQueue, d *forward.Delivery) {
	if d.Lent {
		x.endLoanLocked(o, d)
		d.Release()
	}
}

// endLoanLocked notes that it is known what became of a copy. It returns false if others wait for nothing else.
func (x *anycast) endLoanLocked(o *forward.SendQueue, d *forward.Delivery) (wait bool) {
	d.Lent = false
	e := x.remotes[o]
	if e == nil {
		return true
	}
	e.lent--
	wait = !e.awaitLoans || e.lent > 0
	e.awaitLoans = e.awaitLoans && e.lent > 0
	return wait
}

// Placed is told when a consumer at the other node has the copy.
func (x *anycast) Placed(o *forward.SendQueue, d *forward.Delivery, b *endpoint.Batch) {
	x.mu.Lock()
	next := false
	if d.Lent {
		next = !x.endLoanLocked(o, d)
		d.Release()
	}
	x.mu.Unlock()
	if next {
		x.Credit(o, b)
	}
}

// TakeBack puts a copy back in its place that nobody at the other node took, unless it is too late for that.
func (x *anycast) TakeBack(o *forward.SendQueue, d *forward.Delivery) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	if !d.Lent || x.closed {
		return false
	}
	x.endLoanLocked(o, d)   // the bytes are held by what waits now
	x.decUnsettledLocked(o) // here, since it may go to another one as soon as it waits
	d.AddPending()
	x.waiting.putBack(d)
	if e := x.remotes[o]; e != nil {
		e.credit, e.full = 0, true
		x.requestCreditLocked(o, e)
	}
	return true
}

// HandleGrant takes in what consumers at another node take.
func (x *anycast) HandleGrant(o *forward.SendQueue, room int) {
	x.mu.Lock()
	e := x.remotes[o]
	if e == nil {
		x.mu.Unlock()
		return // it was not asked by this one
	}
	wanted := min(e.requested, room)
	e.credit, e.requestedAt, e.requested, e.awaitLoans, e.full = room, time.Time{}, 0, e.lent > 0, false
	x.mu.Unlock()
	x.Credit(o, nil)
	x.mu.Lock()
	over := room-e.credit < wanted && x.waiting.len() == 0
	x.mu.Unlock()
	if over { // others have had the rest: nothing is to be kept for it
		x.group.peers.RequestCredit(o.Node, x.address.Name, CreditRequest{})
	}
}

// pruneLocked forgets what was told of and by those who are not there any more.
func (x *anycast) pruneLocked() {
	there := x.address.Targets().Queues
	for o, e := range x.remotes {
		if slices.Contains(there, o) {
			continue
		}
		e.credit, e.requestedAt, e.awaitLoans = 0, time.Time{}, false
		if e.lent == 0 {
			delete(x.remotes, o)
		}
	}
	for o := range x.drains {
		if !slices.Contains(there, o) {
			delete(x.drains, o)
		}
	}
}

// OfferRemote takes a copy from another node. If no client of this one takes it now it goes back.
func (x *anycast) OfferRemote(n string, d *forward.Delivery, b *endpoint.Batch) {
	d.Assign(x)
	x.mu.Lock()
	sent := x.sendLocked(d, true, b)
	p, last := x.reservations[n], false
	if p.copies--; p.copies > 0 {
		x.reservations[n] = p
	} else if p.copies == 0 {
		delete(x.reservations, n)
		last = x.busyLocked()
	}
	x.mu.Unlock()
	if sent {
		d.ReportPlaced(b)
		d.Distributed(b)
	} else {
		d.SendBack(b)
	}
	if last {
		x.dispatch()
	}
}

// HandleRequest takes in what waits at another node for consumers here. What it was promised before it does not want any more.
func (x *anycast) HandleRequest(n string, s CreditRequest) {
	x.mu.Lock()
	_, promised := x.reservations[n]
	delete(x.reservations, n)
	if s.Waiting > 0 {
		now := time.Now()
		x.requests[n] = pendingRequest{s.Waiting, now.Add(-time.Duration(s.Age) * time.Millisecond), now}
		x.grantLocked()
	} else {
		delete(x.requests, n)
	}
	x.mu.Unlock()
	if promised {
		x.dispatch()
	}
}

// grantLocked tells other nodes what consumers here take, the one with the oldest messages first, as long as those are older than what
// waits here.
func (x *anycast) grantLocked() {
	for len(x.requests) > 0 {
		var first string
		for n, s := range x.requests {
			if first == "" || s.since.Before(x.requests[first].since) {
				first = n
			}
		}
		s := x.requests[first]
		if x.waiting.len() > 0 && x.waiting.first().since.Before(s.since) {
			return
		}
		free := x.freeLocked()
		if free <= 0 {
			return
		}
		delete(x.requests, first)
		if x.group.peers.GrantCredit(first, x.address.Name, free) {
			x.reservations[first] = reservation{min(free, s.waiting), time.Now()}
		}
	}
}

// allReservedLocked tells whether all that consumers here take is promised to other nodes.
func (x *anycast) allReservedLocked() bool { return len(x.reservations) > 0 && x.freeLocked() <= 0 }

// freeLocked is how many copies more consumers here take, up to mostRoom, without what is promised.
func (x *anycast) freeLocked() (free int) {
	for _, o := range x.address.Targets().Queues {
		if !o.Remote() && free < maxGrant {
			free = min(free+o.Capacity(maxGrant), maxGrant)
		}
	}
	for n, p := range x.reservations {
		if time.Since(p.since) >= reservationTTL {
			delete(x.reservations, n)
		} else {
			free -= p.copies
		}
	}
	return free
}

// Drain tells whether a client that wants its credit used at once (2.6.7) may be told that this is so: not while another node was just told of
// that credit. Then it is told later.
func (x *anycast) Drain(o *forward.SendQueue) bool {
	x.mu.Lock()
	wait := len(x.reservations) > 0
	if wait {
		x.drains[o] = struct{}{}
	}
	x.mu.Unlock()
	if wait {
		x.Wake()
	}
	return !wait
}

// completeDrains tells those who wait for that.
func (x *anycast) completeDrains() {
	x.mu.Lock()
	var all []*forward.SendQueue
	if len(x.drains) > 0 {
		if x.freeLocked(); len(x.reservations) == 0 {
			for o := range x.drains {
				all = append(all, o)
			}
			clear(x.drains)
		}
	}
	x.mu.Unlock()
	for _, o := range all {
		o.Link.Drained(nil)
	}
}
