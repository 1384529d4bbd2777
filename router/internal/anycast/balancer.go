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

// balancer distributes the messages of one anycast address. Such an address is either closest (the nearest consumer is preferred)
// or balanced (the least busy consumer is preferred). The balancer gives each message to one consumer that can take the message
// immediately, and queues the message while no consumer can. Nothing is dropped: publishers have credit only while the address
// has consumers, and the queued messages get the outcome released when the last consumer leaves.
//
// The balancer sends a copy of the message to a receiver, which is a local consumer or the link to another router. A copy at
// another router is tentative while that router may still send it back for lack of a free consumer (remote.go). Messages wait
// only at the router where they were published, so that a message can still go to whichever consumer in the network has credit
// first. A message from another router goes only to local consumers.
//
// To bound the work, the balancer considers only the local consumers in the ready set, which are the consumers that may be able
// to take a message (ready.go).
//
// The balancer's lock is taken before the locks of receivers and deliveries.
type balancer struct {
	group    *Group
	address  *table.Address
	balanced bool

	mu            sync.Mutex
	closed        bool                      // the balancer was replaced, because the address's distribution has changed
	waiting       backlog                   // messages from local publishers
	lastSeq       uint64                    // the Delivery.Seq of the last message from a local publisher
	unsettled     map[delivery.Receiver]int // copies without an outcome, by receiver
	next          int                       // round-robin position among the local consumers
	fairScheduler fairScheduler
	destinations  []destination // scratch buffer of destinationsLocked
	ready         readySet
	publishers    map[table.Publisher]struct{}
	remotes       map[delivery.Receiver]*remoteState // state of the other routers that local messages are sent to
	requests      map[string]pendingRequest          // credit requests from other routers, by node name
	reservations  map[string]reservation             // local credit that is reserved for other routers, by node name
	// drains holds the local consumers whose request to drain their link credit is deferred, because local credit is reserved for
	// other routers. completeDrains answers the requests once no reservation remains. The value is the number of flow frames that
	// the link had received at the request, so that Link.DrainedAt can ignore a drain that a later flow has replaced.
	drains map[*subscriber.Subscriber]uint32
}

// NewBalancer returns a new balancer for an address, or nil if d is neither Closest nor Balanced.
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

// wake dispatches the waiting messages, and adds the balancer to Group.busy, so that the group retries any messages that remain.
func (bl *balancer) wake() {
	bl.group.busy.Add(bl)
	bl.retry() // a consumer may have gained credit since the last attempt
}

// retry dispatches the waiting messages, and removes the balancer from Group.busy if no work remains.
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
	leave func() // stops charging the publisher for the memory of the waiting message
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

// putBack inserts a delivery that another router has sent back, at the delivery's original position.
func (q *backlog) putBack(d *delivery.Delivery) {
	i, _ := slices.BinarySearchFunc(q.list.All(), d.Seq, func(g waitingMessage, seq uint64) int { return cmp.Compare(g.d.Seq, seq) })
	g := waitingMessage{d: d, since: time.Now(), leave: charge(d)}
	if i < q.list.Len() {
		g.since = q.list.All()[i].since // d has waited at least as long as the next message
	}
	q.list.Insert(i, g)
}

// checkBacklog returns a rejection if d may not wait in the backlog, and otherwise nil. Only a message from an edge router is
// ever rejected, and only when memory is full. The alternative, to stop reading the publisher's connection, would block all users
// of that edge.
func checkBacklog(d *delivery.Delivery) *amqp.Error {
	if payer, ok := d.Origin().(delivery.Payer); ok {
		return payer.CheckBacklog()
	}
	return nil
}

// charge charges d's publisher, if still known, for the memory of a message that enters the backlog. The returned function ends
// the charge.
func charge(d *delivery.Delivery) (leave func()) {
	if payer, ok := d.Origin().(delivery.Payer); ok {
		return payer.EnterBacklog()
	}
	return func() {}
}

// release ends a delivery that no consumer took, with the outcome released.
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
		// The message is sent immediately only if the backlog is empty, so that older messages are not overtaken.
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

// sendLocked tries the receivers from the lowest score to the highest (see scoreLocked), and reports whether a receiver took the
// message. Receivers with equal scores take turns. localOnly excludes other routers.
func (bl *balancer) sendLocked(d *delivery.Delivery, localOnly bool, b *endpoint.Batch) bool {
	for {
		chosen, again := bl.tryDestinationsLocked(bl.destinationsLocked(localOnly), d, b)
		if again {
			// A local consumer could not take the message and has left the ready set, so choose the candidates again. The loop
			// ends because each round removes a consumer.
			continue
		}
		if chosen == nil {
			return false
		}
		if chosen.peer == nil {
			bl.next++
		}
		// Record the choice only for a message that was published here. With localOnly, the message came from another router,
		// whose own fairScheduler has already recorded the choice.
		if !localOnly {
			bl.fairScheduler.take(*chosen)
		}
		return true
	}
}

// tryDestinationsLocked makes one attempt for sendLocked, and returns the destination that took the message, or nil. again is
// true if a local consumer could not take the message and has left the ready set. The caller must then compute the destinations
// again, and retry.
func (bl *balancer) tryDestinationsLocked(
	destinations []destination, d *delivery.Delivery, b *endpoint.Batch,
) (chosen *destination, again bool) {
	// Each pass tries the candidates that have the current score, and also finds the next higher score.
	for score := 0; ; {
		awaiting := false // a router with this score may still grant credit
		nextScore := -1   // -1 until a higher score is found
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
			// Either no candidate is left, or the message waits for a nearer router instead of going to a farther router. Only a
			// closest address waits, and only until the nearer router has left a credit request unanswered for nearTimeout.
			return nil, false
		}
		score = nextScore
	}
}

// scoreLocked ranks a receiver; lower is better. For a closest address, the score is the cost of the path to the receiver. For a
// balanced address, the score is the number of unsettled messages per consumer, plus 1 for each unit of cost beyond the first.
// The first unit is free so that a neighbor at cost 1 ties with local consumers. Otherwise a publisher with one message in flight
// at a time would always find a local consumer with a better score, and never reach the neighbor.
//
// For example, on a balanced address, a router at cost 3 with 2 consumers and 4 unsettled messages scores 2 + 4/2 = 4, like a
// local consumer with 4 unsettled messages.
func (bl *balancer) scoreLocked(q delivery.Receiver, at table.Location) int {
	if !bl.balanced {
		return at.Cost
	}
	return max(at.Cost-1, 0) + bl.unsettled[q]/at.Consumers
}

// trySendLocked sends d to q if q can take a message immediately. A local consumer that cannot is removed from the ready set. If
// q is another router, the copy is tentative, and a lack of credit may trigger a credit request; see remote.go.
func (bl *balancer) trySendLocked(q delivery.Receiver, d *delivery.Delivery, b *endpoint.Batch) bool {
	targets := bl.address.Targets()
	switch {
	case !isRemote(q) && targets.SkipLocal:
		// Skip the local consumers, because this router is drained or stopping, and another router has consumers.
		bl.ready.remove(q)
		return false
	case isRemote(q) && indexOf(targets.Peers, q) < 0:
		// q's router must no longer get messages, for example because that router is stopping or has lost its consumers. We can
		// still get here when an outcome or a credit grant from q arrives late.
		return false
	case isRemote(q) && !bl.maySendRemoteLocked(q):
		return false
	}
	bl.unsettled[q]++ // count before sending, because the outcome may arrive immediately
	if isRemote(q) {
		bl.beginTentativeLocked(q, d)
	}
	sent, unsettled := q.TrySend(d, b)
	if !unsettled {
		// No outcome will follow, because the copy was not sent or was sent settled.
		bl.finishLocked(q, d)
	}
	if !sent && isRemote(q) {
		// The link refused the copy, so restore the credit that beginTentativeLocked deducted.
		bl.remotes[q].credit++
	} else if !sent {
		bl.ready.remove(q)
	}
	return sent
}

// finishLocked stops counting q's copy of d as unsettled and as tentative. It is called when the copy has its outcome, or when no
// outcome will follow.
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

// Credit sends waiting messages to q, oldest first, until q refuses a message. Credit must be called when a local consumer grants
// credit.
func (bl *balancer) Credit(q delivery.Receiver, b *endpoint.Batch) { bl.feed(q, !isRemote(q), b) }

// feed sends waiting messages to q, oldest first, and reports whether q has refused a message. If addsToReadySet is set, feed
// also adds q to the ready set, provided that q can take a message.
func (bl *balancer) feed(q delivery.Receiver, addsToReadySet bool, b *endpoint.Batch) (full bool) {
	for {
		bl.mu.Lock()
		// Finished also leads here, and an outcome can arrive after its consumer has detached. A detached consumer has no
		// capacity, so the Capacity check below keeps that consumer from re-entering the ready set.
		consumer, _ := q.(*subscriber.Subscriber)
		if _, ready := bl.ready.index[q]; addsToReadySet && !ready && consumer.Capacity(1) > 0 {
			bl.ready.add(consumer)
		}
		if !isRemote(q) {
			// Before serving the local backlog, grant credit to the routers whose waiting messages are older.
			bl.grantLocked()
		}
		if bl.waiting.len() == 0 {
			bl.mu.Unlock()
			return false
		}
		d := bl.waiting.first().d
		// If q is a local consumer and all local credit is reserved for other routers, stop without trying q. The result full is
		// then false, because q has refused nothing.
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
		// While SkipLocal is set, trySendLocked removes local consumers from the ready set. Make the next refillLocked put all of
		// them back, so that they need not wait for the next Group.Tick once SkipLocal has ended.
		bl.ready.filledAt = 0
	}
	publishers := slices.Collect(maps.Keys(bl.publishers))
	bl.mu.Unlock()
	bl.dispatch()
	for _, p := range publishers {
		p.UpdateCredit()
	}
}

// dispatch offers the waiting messages to all consumers, local consumers first, and reports whether work remains. If the address
// has no consumers, the messages are released.
func (bl *balancer) dispatch() bool {
	if !bl.address.HasConsumers() {
		bl.releaseWaiting()
	}
	// A consumer that refuses a message leaves the ready set, so this loop ends.
	for q := bl.anyReady(); q != nil; q = bl.anyReady() {
		if full := bl.feed(q, false, nil); !full {
			break // The backlog is empty or all local credit is reserved, so the other local consumers would get nothing either.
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

func (bl *balancer) busyLocked() bool { return bl.waiting.len() > 0 || len(bl.drains) > 0 }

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

// IsTentative reports whether d's copy is at another router that may still send the copy back.
func (bl *balancer) IsTentative(d *delivery.Delivery) bool {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	return d.Tentative
}

// Discard removes d from the backlog and releases d. It does nothing if d is not waiting for a consumer.
func (bl *balancer) Discard(d *delivery.Delivery, b *endpoint.Batch) {
	bl.mu.Lock()
	all := bl.waiting.list.All()
	i := slices.IndexFunc(all, func(g waitingMessage) bool { return g.d == d })
	if i >= 0 {
		// Move d to the front, keeping the order of the other messages, so that pop removes d and ends the charge.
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

// Backlog returns the number of messages that wait in this balancer, plus the number that other routers have reported in their
// credit requests. It also returns the time when the oldest of these messages began to wait.
func (bl *balancer) Backlog() (n int, since time.Time) {
	bl.mu.Lock()
	defer bl.mu.Unlock()
	if n = bl.waiting.len(); n > 0 {
		since = bl.waiting.first().since
	}
	for _, s := range bl.requests {
		if time.Since(s.receivedAt) > 2*requestInterval {
			continue // The request is stale, because a router that still had waiting messages would have repeated it.
		}
		if since.IsZero() || s.since.Before(since) {
			since = s.since
		}
		n += s.waiting
	}
	return n, since
}
