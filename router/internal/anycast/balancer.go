package anycast

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/store"
)

// anycast hands each message of an address to one who takes it now, and keeps it while nobody does. It drops nothing: publishers have
// credit only while somebody is there, and what waits when the last one leaves is released. The outcome is the consumer's.
//
// What waits does so at the node where it was published, so that whoever has credit first has it, at any node: seek.go.
// A message that has come from another node goes to clients of this one, and no further.
type anycast struct {
	group    *Group
	address  *forward.Address
	balanced bool

	mu           sync.Mutex
	closed       bool                       // the address's distribution is another now
	waiting      backlog                    // of this node's publishers
	lastSeq      uint64                     // of these, how many have come
	unsettled    map[*forward.SendQueue]int // copies that are not settled
	next         int                        // whose turn it is
	publishers   map[*forward.Publisher]struct{}
	remotes      map[*forward.SendQueue]*remoteState // other nodes, as consumers of what waits here
	requests     map[string]pendingRequest           // other nodes, with messages that wait there for consumers here
	reservations map[string]reservation              // what they were told that consumers here take
	drains       map[*forward.SendQueue]struct{}     // consumers who want an answer when these are kept
}

// NewBalancer returns the balancer of an address whose distribution is Closest or Balanced.
func (w *Group) NewBalancer(a *forward.Address, d store.Distribution) forward.Balancer {
	return &anycast{
		group: w, address: a, balanced: d == store.Balanced, unsettled: map[*forward.SendQueue]int{}, publishers: map[*forward.Publisher]struct{}{},
		remotes: map[*forward.SendQueue]*remoteState{}, requests: map[string]pendingRequest{}, reservations: map[string]reservation{}, drains: map[*forward.SendQueue]struct{}{},
	}
}

// At returns the balancer of an address. It returns nil if a is nil or not anycast.
func At(a *forward.Address) *anycast {
	if a == nil {
		return nil
	}
	x, _ := a.Balancer().(*anycast)
	return x
}

// Distribution returns Closest or Balanced.
func (x *anycast) Distribution() store.Distribution {
	if x.balanced {
		return store.Balanced
	}
	return store.Closest
}

// Wake dispatches the waiting messages, and has the group retry those that remain.
func (x *anycast) Wake() { x.group.add(x) }

// backlog is a queue of deliveries, by their turns.
type backlog struct {
	list []waitingMessage
	head int
}

type waitingMessage struct {
	d     *forward.Delivery
	since time.Time
}

func (q *backlog) len() int { return len(q.list) - q.head }

func (q *backlog) first() *waitingMessage { return &q.list[q.head] }

func (q *backlog) push(d *forward.Delivery) {
	q.list = append(q.list, waitingMessage{d: d, since: time.Now()})
}

func (q *backlog) pop() {
	q.list[q.head] = waitingMessage{}
	if q.head++; q.head == len(q.list) {
		q.list, q.head = q.list[:0], 0
	} else if q.head > 256 && q.head > len(q.list)/2 {
		q.list, q.head = append(q.list[:0], q.list[q.head:]...), 0
	}
}

// putBack puts one in its place that was popped before, or had not to wait.
func (q *backlog) putBack(d *forward.Delivery) {
	i, _ := slices.BinarySearchFunc(q.list[q.head:], d.Seq, func(w waitingMessage, turn uint64) int { return cmp.Compare(w.d.Seq, turn) })
	w := waitingMessage{d: d, since: time.Now()}
	if i += q.head; i < len(q.list) {
		w.since = q.list[i].since // it has waited for longer than the next
	}
	if i == q.head && i > 0 {
		q.head--
		q.list[q.head] = w
		return
	}
	q.list = slices.Insert(q.list, i, w)
}

// Offer takes a message of this node's publishers.
func (x *anycast) Offer(d *forward.Delivery, b *endpoint.Batch) {
	d.Assign(x)
	x.mu.Lock()
	x.lastSeq++
	d.Seq = x.lastSeq
	switch {
	case x.closed || !x.address.HasConsumers():
		x.mu.Unlock()
		d.Undeliverable(b)
	case x.waiting.len() == 0 && x.sendLocked(d, false, b):
		x.mu.Unlock()
		d.Distributed(b)
	default:
		x.waiting.push(d)
		x.mu.Unlock()
		x.Wake()
	}
}

// sendLocked finds one who takes the message now. local: it has come from another node.
func (x *anycast) sendLocked(d *forward.Delivery, local bool, b *endpoint.Batch) bool {
	targets := x.address.Targets()
	x.next++
	for least := 0; ; {
		asked := false // whoever is tried now may take it, but has not said so yet
		higher := -1   // the least that speaks against those who are not tried yet
		for i := range targets.Queues {
			i = (x.next + i) % len(targets.Queues)
			o := targets.Queues[i]
			switch n := x.scoreLocked(o, targets.Location(i)); {
			case local && o.Remote() || n < least:
			case n > least:
				if higher < 0 || n < higher {
					higher = n
				}
			case x.trySendLocked(o, d, local, b):
				return true
			default:
				asked = asked || x.awaitingGrantLocked(o)
			}
		}
		if higher < 0 || asked {
			return false
		}
		least = higher
	}
}

// scoreLocked is what speaks against giving a message to one: the cost of the way, and where it is to be balanced what each consumer there has to do. There
// neighbours are no further away than this node itself, or whoever has always one message at a time would never get to them; a node that is a step further away gets one
// when all nearer ones have one more.
func (x *anycast) scoreLocked(o *forward.SendQueue, at forward.Location) int {
	if !x.balanced {
		return at.Cost
	}
	return max(at.Cost-1, 0) + x.unsettled[o]/at.Consumers
}

// trySendLocked gives a message to one, if it takes it now.
func (x *anycast) trySendLocked(o *forward.SendQueue, d *forward.Delivery, local bool, b *endpoint.Batch) bool {
	switch {
	case o.Remote() && (!x.mayLendLocked(o) || d.EncodeForPeer(x.address) != nil):
		return false
	case !o.Remote() && !local && x.allReservedLocked():
		return false
	}
	x.unsettled[o]++ // its outcome may be here before it is known that it went
	if o.Remote() {
		x.lendLocked(o, d)
	}
	sent, open := o.TrySend(d, b)
	if !open {
		x.finishLocked(o, d)
	}
	if !sent && o.Remote() {
		x.remotes[o].credit++
	}
	return sent
}

// finishLocked notes that one has a copy no longer, which will not come back.
func (x *anycast) finishLocked(o *forward.SendQueue, d *forward.Delivery) {
	x.decUnsettledLocked(o)
	x.releaseLoanLocked(o, d)
}

func (x *anycast) decUnsettledLocked(o *forward.SendQueue) {
	if x.unsettled[o]--; x.unsettled[o] <= 0 {
		delete(x.unsettled, o)
	}
}

// Finished is told when a copy has its outcome.
func (x *anycast) Finished(o *forward.SendQueue, d *forward.Delivery, b *endpoint.Batch) {
	x.mu.Lock()
	x.finishLocked(o, d)
	x.mu.Unlock()
	x.Credit(o, b)
}

// Credit gives one what waits, oldest first, as far as it takes it.
func (x *anycast) Credit(o *forward.SendQueue, b *endpoint.Batch) {
	for {
		x.mu.Lock()
		if !o.Remote() {
			x.grantLocked()
		}
		if x.waiting.len() == 0 {
			x.mu.Unlock()
			return
		}
		d := x.waiting.first().d
		if x.preferNearerLocked(o) || !x.trySendLocked(o, d, false, b) {
			x.mu.Unlock()
			return
		}
		x.waiting.pop()
		x.mu.Unlock()
		d.Distributed(b)
	}
}

// ConsumersChanged is told when somebody came or left. What waits for nobody is released, and publishers have credit, or not.
func (x *anycast) ConsumersChanged() {
	x.mu.Lock()
	x.pruneLocked()
	publishers := slices.Collect(maps.Keys(x.publishers))
	x.mu.Unlock()
	x.dispatch()
	for _, p := range publishers {
		p.UpdateCredit()
	}
}

// dispatch gives away what waits, to whoever takes it, and returns whether something still waits. If there is nobody it is released.
func (x *anycast) dispatch() bool {
	if !x.address.HasConsumers() {
		x.releaseWaiting()
	}
	all := x.address.Targets().Queues
	for _, remote := range []bool{false, true} {
		for _, o := range all {
			if o.Remote() == remote {
				x.Credit(o, nil)
			}
		}
	}
	x.completeDrains()
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.busyLocked()
}

// busyLocked tells whether there is something to look after.
func (x *anycast) busyLocked() bool { return x.waiting.len() > 0 || len(x.drains) > 0 }

// releaseWaiting gives back all that waits.
func (x *anycast) releaseWaiting() {
	var late []*forward.Delivery
	x.mu.Lock()
	for ; x.waiting.len() > 0; x.waiting.pop() {
		late = append(late, x.waiting.first().d)
	}
	x.mu.Unlock()
	for _, d := range late {
		d.Undeliverable(nil)
	}
}

// Watch has a publisher's window follow whether anybody is there; false: no longer.
func (x *anycast) Watch(p *forward.Publisher, begin bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if begin {
		x.publishers[p] = struct{}{}
	} else {
		delete(x.publishers, p)
	}
}

// Close releases what waits: the address's distribution is another now.
func (x *anycast) Close() (publishers []*forward.Publisher) {
	x.mu.Lock()
	x.closed = true
	publishers = slices.Collect(maps.Keys(x.publishers))
	clear(x.publishers)
	clear(x.reservations)
	x.mu.Unlock()
	x.releaseWaiting()
	x.completeDrains()
	return publishers
}

// IsLent reports whether d's copy is at another node that may send it back.
func (x *anycast) IsLent(d *forward.Delivery) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return d.Lent
}

// Discard removes d from the messages that wait for a consumer.
func (x *anycast) Discard(d *forward.Delivery, b *endpoint.Batch) {
	x.mu.Lock()
	q := &x.waiting
	i := slices.IndexFunc(q.list[q.head:], func(w waitingMessage) bool { return w.d == d })
	if i >= 0 {
		copy(q.list[q.head+1:], q.list[q.head:q.head+i])
		q.pop()
	}
	x.mu.Unlock()
	if i >= 0 {
		d.Undeliverable(b)
	}
}

// Backlog is how many messages wait for somebody who takes them, here and for consumers here at other nodes, and since when the first does.
func (x *anycast) Backlog() (n int, since time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if n = x.waiting.len(); n > 0 {
		since = x.waiting.first().since
	}
	for _, s := range x.requests {
		if time.Since(s.receivedAt) > 2*requestInterval {
			continue // it has none any more, or it would have said so again
		}
		if since.IsZero() || s.since.Before(since) {
			since = s.since
		}
		n += s.waiting
	}
	return n, since
}
