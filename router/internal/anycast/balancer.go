package anycast

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
)

// balancer is the balancer of one address. It gives each message to one consumer that can take it now, and queues the
// message while none can. It drops nothing: publishers have credit only while the address has consumers, and the queued
// messages are released when the last one leaves.
//
// Messages wait at the router where they were published, so the first consumer with credit gets them, wherever it is
// (remote.go). A message from another router goes only to local consumers.
//
// The balancer's lock is taken before those of receivers and deliveries.
type balancer struct {
	group    *Group
	address  *table.Address
	balanced bool

	mu            sync.Mutex
	closed        bool                      // the address's distribution has changed
	waiting       backlog                   // messages from local publishers
	lastSeq       uint64                    // numbers them in order of arrival
	unsettled     map[delivery.Receiver]int // copies without an outcome, by receiver
	next          int                       // round-robin position among the local consumers
	fairScheduler fairScheduler
	destinations  []destination // scratch buffer of destinationsLocked
	ready         readySet
	publishers    map[table.Publisher]struct{}
	remotes       map[delivery.Receiver]*remoteState // other routers as consumers of local messages
	requests      map[string]pendingRequest          // other routers with messages for local consumers
	reservations  map[string]reservation             // local credit that was granted to other routers
	drains        map[*subscriber.Subscriber]uint32  // consumers whose drain waits for the reservations to end, with Link.Flows
}

// NewBalancer returns the balancer of an address, or nil unless its distribution is Closest or Balanced.
func (g *Group) NewBalancer(a *table.Address, d store.Distribution) table.Balancer {
	if !d.Anycast() {
		return nil
	}
	return &balancer{
		group: g, address: a, balanced: d == store.Balanced, unsettled: map[delivery.Receiver]int{},
		ready:         readySet{index: map[delivery.Receiver]int{}},
		fairScheduler: fairScheduler{due: map[delivery.Receiver]float64{}},
		publishers:    map[table.Publisher]struct{}{},
		remotes:       map[delivery.Receiver]*remoteState{}, requests: map[string]pendingRequest{},
		reservations: map[string]reservation{}, drains: map[*subscriber.Subscriber]uint32{},
	}
}

// At returns the balancer of an address. It returns nil if a is nil or not anycast.
func At(a *table.Address) *balancer {
	x, _ := a.Balancer().(*balancer)
	return x
}

// Distribution returns Closest or Balanced.
func (bl *balancer) Distribution() store.Distribution {
	if bl.balanced {
		return store.Balanced
	}
	return store.Closest
}

// wake dispatches the waiting messages, and has the group retry those that remain.
func (bl *balancer) wake() {
	bl.group.busy.Add(bl)
	bl.retry() // a consumer may have gained credit since the last attempt
}

// retry dispatches the waiting messages, and takes the balancer out of its group's busy set if no work remains.
func (bl *balancer) retry() {
	if !bl.dispatch() {
		bl.group.busy.RemoveIf(bl, func(bl *balancer) bool { return !bl.busy() })
	}
}

// backlog is a queue of deliveries, ordered by Delivery.Seq.
type backlog struct {
	list queue.FIFO[waitingMessage]
}

type waitingMessage struct {
	d     *delivery.Delivery
	since time.Time
	leave func() // ends its charge
}

func (q *backlog) len() int { return q.list.Len() }

func (q *backlog) first() *waitingMessage { return &q.list.All()[0] }

func (q *backlog) push(d *delivery.Delivery) {
	q.list.Push(waitingMessage{d: d, since: time.Now(), leave: charge(d)})
}

func (q *backlog) pop() {
	q.first().leave()
	q.list.Advance()
}

// putBack inserts a delivery that has come back at its original position.
func (q *backlog) putBack(d *delivery.Delivery) {
	i, _ := slices.BinarySearchFunc(q.list.All(), d.Seq, func(g waitingMessage, seq uint64) int { return cmp.Compare(g.d.Seq, seq) })
	g := waitingMessage{d: d, since: time.Now(), leave: charge(d)}
	if i < q.list.Len() {
		g.since = q.list.All()[i].since // it has waited at least as long as its successor
	}
	q.list.Insert(i, g)
}

// checkBacklog returns the rejection of a message that may not wait.
func checkBacklog(d *delivery.Delivery) *amqp.Error {
	if payer, ok := d.Origin().(delivery.Payer); ok {
		return payer.CheckBacklog()
	}
	return nil
}

// charge charges a message that enters the backlog to its publisher, if it still has one.
func charge(d *delivery.Delivery) (leave func()) {
	if payer, ok := d.Origin().(delivery.Payer); ok {
		return payer.EnterBacklog()
	}
	return func() {}
}

// release ends a delivery that no consumer took.
func release(d *delivery.Delivery, b *endpoint.Batch) {
	d.Finish(delivery.Released, nil, b)
	d.Distributed(b)
}

// Offer implements table.Balancer.
func (bl *balancer) Offer(d *delivery.Delivery, b *endpoint.Batch) {
	d.Assign(bl)
	bl.mu.Lock()
	bl.lastSeq++
	d.Seq = bl.lastSeq
	switch {
	case bl.closed || !bl.address.HasConsumers():
		bl.mu.Unlock()
		release(d, b)
	case bl.waiting.len() == 0 && bl.sendLocked(d, false, b):
		// The message is sent at once only if none is waiting, so it cannot overtake an older one.
		bl.mu.Unlock()
		d.Distributed(b)
	default:
		if err := checkBacklog(d); err != nil {
			bl.mu.Unlock()
			d.Finish(delivery.Rejected, err, b)
			d.Distributed(b)
			return
		}
		bl.waiting.push(d)
		bl.mu.Unlock()
		bl.wake()
	}
}

// sendLocked tries the consumers in order of their score, in turns among equals, and reports whether one took the
// message. localOnly excludes other routers.
func (bl *balancer) sendLocked(d *delivery.Delivery, localOnly bool, b *endpoint.Batch) bool {
	for {
		chosen, again := bl.tryDestinationsLocked(bl.destinationsLocked(localOnly), d, b)
		if again {
			// The ready set has shrunk, so the candidates are chosen again. Each round removes one, so this ends.
			continue
		}
		if chosen == nil {
			return false
		}
		if chosen.peer == nil {
			bl.next++
		}
		if !localOnly { // otherwise the sending router has chosen the site, and counts the turn
			bl.fairScheduler.take(*chosen)
		}
		return true
	}
}

// tryDestinationsLocked is one attempt of sendLocked. It returns the site that took the message, if any. again reports that a
// candidate has left the ready set. A site is this router or a peer.
func (bl *balancer) tryDestinationsLocked(
	destinations []destination, d *delivery.Delivery, b *endpoint.Batch,
) (chosen *destination, again bool) {
	// Each pass tries the candidates with one score, and finds the next higher score on the way.
	for score := 0; ; {
		awaiting := false // a router with this score may still grant credit
		nextScore := -1   // the next higher score
		for i := range destinations {
			for q, location := range bl.candidatesLocked(destinations[i]) {
				switch n := bl.scoreLocked(q, location); {
				case n < score:
					// An earlier pass has tried this candidate.
				case n > score:
					if nextScore < 0 || n < nextScore {
						nextScore = n
					}
				case bl.trySendLocked(q, d, b):
					return &destinations[i], false
				case !isRemote(q):
					// trySendLocked has removed q from the ready set, which invalidates the iteration.
					return nil, true
				default:
					awaiting = awaiting || bl.awaitingGrantLocked(q)
				}
			}
		}
		if nextScore < 0 || awaiting {
			// No candidate is left, or the message waits for the nearer router instead of going farther. Only a closest
			// address waits, and only until that router has left a credit request unanswered for nearTimeout.
			return nil, false
		}
		score = nextScore
	}
}

// scoreLocked ranks a receiver; lower is better. For a closest address the score is the path cost. For a balanced one it
// is the number of unsettled messages per consumer, plus one for each unit of cost beyond the first. Neighbors count as
// local, because otherwise a publisher with one message in flight at a time would never reach them.
func (bl *balancer) scoreLocked(q delivery.Receiver, at table.Location) int {
	if !bl.balanced {
		return at.Cost
	}
	return max(at.Cost-1, 0) + bl.unsettled[q]/at.Consumers
}

// trySendLocked sends d on q if q can take it now. A local consumer that cannot leaves the ready set. For another
// router the copy is a loan that may come back, and a lack of credit may send a credit request; see remote.go.
func (bl *balancer) trySendLocked(q delivery.Receiver, d *delivery.Delivery, b *endpoint.Batch) bool {
	targets := bl.address.Targets()
	switch {
	case !isRemote(q) && targets.SkipLocal:
		// This router is leaving, and another one has consumers.
		bl.ready.remove(q)
		return false
	case isRemote(q) && indexOf(targets.Peers, q) < 0:
		// That router is no longer a target, for example because it is leaving or has lost its consumers. A late
		// outcome or grant from it can still lead here.
		return false
	case isRemote(q) && !bl.maySendRemoteLocked(q):
		return false
	}
	bl.unsettled[q]++ // before sending, since the outcome may arrive at once
	if isRemote(q) {
		bl.beginTentativeLocked(q, d)
	}
	sent, unsettled := q.TrySend(d, b)
	if !unsettled {
		// No outcome will follow, because the copy was not sent or was sent settled.
		bl.finishLocked(q, d)
	}
	if !sent && isRemote(q) {
		// The link refused the copy, so it has used none of the other router's credit.
		bl.remotes[q].credit++
	} else if !sent {
		bl.ready.remove(q)
	}
	return sent
}

// finishLocked accounts for a copy that has ended and will not come back.
func (bl *balancer) finishLocked(q delivery.Receiver, d *delivery.Delivery) {
	bl.decUnsettledLocked(q)
	bl.releaseTentativeLocked(q, d)
}

func (bl *balancer) decUnsettledLocked(q delivery.Receiver) {
	if bl.unsettled[q]--; bl.unsettled[q] <= 0 {
		delete(bl.unsettled, q)
	}
}

// Finished implements delivery.Balancer.
func (bl *balancer) Finished(q delivery.Receiver, d *delivery.Delivery, b *endpoint.Batch) {
	bl.mu.Lock()
	bl.finishLocked(q, d)
	bl.mu.Unlock()
	bl.Credit(q, b)
}

// Credit sends waiting messages on q, oldest first, while it takes them. It must be called when a local consumer grants
// credit.
func (bl *balancer) Credit(q delivery.Receiver, b *endpoint.Batch) { bl.feed(q, !isRemote(q), b) }

// feed implements Credit, and reports whether q has refused a message. enters adds q to the ready set.
func (bl *balancer) feed(q delivery.Receiver, addsToReadySet bool, b *endpoint.Batch) (full bool) {
	for {
		bl.mu.Lock()
		// A late outcome must not bring back a consumer that has left.
		consumer, _ := q.(*subscriber.Subscriber)
		if _, ready := bl.ready.index[q]; addsToReadySet && !ready && consumer.Capacity(1) > 0 {
			bl.ready.add(consumer)
		}
		if !isRemote(q) {
			// Routers with older messages get the consumer's credit before the local backlog does.
			bl.grantLocked()
		}
		if bl.waiting.len() == 0 {
			bl.mu.Unlock()
			return false
		}
		d := bl.waiting.first().d
		// If all local credit is reserved for other routers, q has not refused anything, and so does not count as full.
		reserved := !isRemote(q) && bl.allReservedLocked()
		if reserved || bl.preferNearerLocked(q) || !bl.trySendLocked(q, d, b) {
			bl.mu.Unlock()
			return !reserved
		}
		bl.waiting.pop()
		bl.mu.Unlock()
		d.Distributed(b)
	}
}

// ConsumersChanged implements table.Balancer.
func (bl *balancer) ConsumersChanged() {
	bl.mu.Lock()
	bl.pruneLocked()
	if skipsLocal := bl.address.Targets().SkipLocal; skipsLocal != bl.ready.skipsLocal {
		bl.ready.skipsLocal = skipsLocal
		bl.ready.filledAt = 0 // the consumers that were removed must not wait for the next tick
	}
	publishers := slices.Collect(maps.Keys(bl.publishers))
	bl.mu.Unlock()
	bl.dispatch()
	for _, p := range publishers {
		p.UpdateCredit()
	}
}

// dispatch offers the waiting messages to all consumers, local ones first, or releases them if there are none. It
// reports whether work remains.
func (bl *balancer) dispatch() bool {
	if !bl.address.HasConsumers() {
		bl.releaseWaiting()
	}
	// A consumer that refuses a message leaves the ready set, so this loop ends.
	for q := bl.anyReady(); q != nil; q = bl.anyReady() {
		if full := bl.feed(q, false, nil); !full {
			break // the other consumers would get nothing either
		}
	}
	for _, q := range bl.address.Targets().Peers {
		bl.feed(q, false, nil)
	}
	bl.completeDrains()
	return bl.busy()
}

func (bl *balancer) busy() bool {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	return bl.busyLocked()
}

// busyLocked reports whether messages or drains are waiting.
func (bl *balancer) busyLocked() bool { return bl.waiting.len() > 0 || len(bl.drains) > 0 }

// releaseWaiting releases all waiting messages to their publishers.
func (bl *balancer) releaseWaiting() {
	var released []*delivery.Delivery
	bl.mu.Lock()
	for ; bl.waiting.len() > 0; bl.waiting.pop() {
		released = append(released, bl.waiting.first().d)
	}
	bl.mu.Unlock()
	for _, d := range released {
		release(d, nil)
	}
}

// Watch implements table.Balancer.
func (bl *balancer) Watch(p table.Publisher, on bool) {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	if on {
		bl.publishers[p] = struct{}{}
	} else {
		delete(bl.publishers, p)
	}
}

// Close implements table.Balancer.
func (bl *balancer) Close() {
	bl.mu.Lock()
	bl.closed = true
	clear(bl.publishers)
	clear(bl.reservations)
	bl.mu.Unlock()
	bl.releaseWaiting()
	bl.completeDrains()
}

// IsTentative reports whether d's copy is at another node that may send it back.
func (bl *balancer) IsTentative(d *delivery.Delivery) bool {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	return d.Tentative
}

// Discard removes d from the messages that wait for a consumer.
func (bl *balancer) Discard(d *delivery.Delivery, b *endpoint.Batch) {
	bl.mu.Lock()
	all := bl.waiting.list.All()
	i := slices.IndexFunc(all, func(g waitingMessage) bool { return g.d == d })
	if i >= 0 {
		// Move it to the front, keeping the order of the others, so that pop ends its charge.
		discarded := all[i]
		copy(all[1:], all[:i])
		all[0] = discarded
		bl.waiting.pop()
	}
	bl.mu.Unlock()
	if i >= 0 {
		release(d, b)
	}
}

// Backlog returns how many messages wait for the local consumers, here and at other routers, and since when the oldest
// has.
func (bl *balancer) Backlog() (n int, since time.Time) {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	if n = bl.waiting.len(); n > 0 {
		since = bl.waiting.first().since
	}
	for _, s := range bl.requests {
		if time.Since(s.receivedAt) > 2*requestInterval {
			continue // stale: the router would have repeated its request
		}
		if since.IsZero() || s.since.Before(since) {
			since = s.since
		}
		n += s.waiting
	}
	return n, since
}
