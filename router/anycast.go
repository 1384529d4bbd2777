package router

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// anycast hands each message of an address to one who takes it now, and keeps it while nobody does. It drops nothing: publishers have
// credit only while somebody is there, and what waits when the last one leaves is released. The outcome is the consumer's.
//
// What waits does so at the node where it was published, so that whoever has credit first has it, at any node: seek.go.
// A message that has come from another node goes to clients of this one, and no further.
type anycast struct {
	router   *Router
	address  *address
	balanced bool

	mu         sync.Mutex
	ended      bool            // the address's distribution is another now
	waiting    backlog         // of this node's publishers
	turns      uint64          // of these, how many have come
	away       map[*outlet]int // copies that are not settled
	next       int             // whose turn it is
	publishers map[*publisher]struct{}
	elsewhere  map[*outlet]*elsewhere // other nodes, as consumers of what waits here
	seekers    map[*node]seeker       // other nodes, with messages that wait there for consumers here
	promises   map[*node]promise      // what they were told that consumers here take
	drains     map[*outlet]struct{}   // consumers who want an answer when these are kept
}

func newAnycast(r *Router, a *address, d store.Distribution) *anycast {
	return &anycast{router: r, address: a, balanced: d == store.Balanced, away: map[*outlet]int{}, publishers: map[*publisher]struct{}{},
		elsewhere: map[*outlet]*elsewhere{}, seekers: map[*node]seeker{}, promises: map[*node]promise{}, drains: map[*outlet]struct{}{}}
}

// backlog is a queue of deliveries, by their turns.
type backlog struct {
	list []waitingCopy
	head int
}

func (q *backlog) len() int { return len(q.list) - q.head }

func (q *backlog) first() *waitingCopy { return &q.list[q.head] }

func (q *backlog) push(d *delivery) { q.list = append(q.list, waitingCopy{d: d, since: time.Now()}) }

func (q *backlog) pop() {
	q.list[q.head] = waitingCopy{}
	if q.head++; q.head == len(q.list) {
		q.list, q.head = q.list[:0], 0
	} else if q.head > 256 && q.head > len(q.list)/2 {
		q.list, q.head = append(q.list[:0], q.list[q.head:]...), 0
	}
}

// putBack puts one in its place that was popped before, or had not to wait.
func (q *backlog) putBack(d *delivery) {
	i, _ := slices.BinarySearchFunc(q.list[q.head:], d.turn, func(w waitingCopy, turn uint64) int { return cmp.Compare(w.d.turn, turn) })
	w := waitingCopy{d: d, since: time.Now()}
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

// offer takes a message of this node's publishers.
func (x *anycast) offer(d *delivery, b *endpoint.Batch) {
	d.any = x
	d.begin()
	x.mu.Lock()
	x.turns++
	d.turn = x.turns
	switch {
	case x.ended || !x.taken():
		x.mu.Unlock()
		d.done(released, nil, b)
		d.distributed(b)
	case x.waiting.len() == 0 && x.sendLocked(d, false, b):
		x.mu.Unlock()
		d.distributed(b)
	default:
		x.waiting.push(d)
		x.mu.Unlock()
		x.router.waiting.add(x)
	}
}

// taken tells whether anybody is there at all.
func (x *anycast) taken() bool { return len(x.address.targets().all) > 0 }

// sendLocked finds one who takes the message now. local: it has come from another node.
func (x *anycast) sendLocked(d *delivery, local bool, b *endpoint.Batch) bool {
	targets := x.address.targets()
	x.next++
	for least := 0; ; {
		asked := false // whoever is tried now may take it, but has not said so yet
		higher := -1   // the least that speaks against those who are not tried yet
		for i := range targets.all {
			i = (x.next + i) % len(targets.all)
			o := targets.all[i]
			switch n := x.againstLocked(o, targets.place(i)); {
			case local && o.remote() || n < least:
			case n > least:
				if higher < 0 || n < higher {
					higher = n
				}
			case x.giveLocked(o, d, local, b):
				return true
			default:
				asked = asked || x.openLocked(o)
			}
		}
		if higher < 0 || asked {
			return false
		}
		least = higher
	}
}

// againstLocked is what speaks against giving a message to one: the cost of the way, and where it is to be balanced what each consumer there has to do. There
// neighbours are no further away than this node itself, or whoever has always one message at a time would never get to them; a node that is a step further away gets one
// when all nearer ones have one more.
func (x *anycast) againstLocked(o *outlet, at place) int {
	if !x.balanced {
		return at.cost
	}
	return max(at.cost-1, 0) + x.away[o]/at.consumers
}

// giveLocked gives a message to one, if it takes it now.
func (x *anycast) giveLocked(o *outlet, d *delivery, local bool, b *endpoint.Batch) bool {
	switch {
	case o.remote() && (!x.mayLendLocked(o) || d.addressed(&x.address.to, nil) != nil):
		return false
	case !o.remote() && !local && x.promisedLocked():
		return false
	}
	x.away[o]++ // its outcome may be here before it is known that it went
	if o.remote() {
		x.lendLocked(o, d)
	}
	sent, open := o.give(d, b)
	if !open {
		x.returnLocked(o, d)
	}
	if !sent && o.remote() {
		x.elsewhere[o].room++
	}
	return sent
}

// returnLocked notes that one has a copy no longer, which will not come back.
func (x *anycast) returnLocked(o *outlet, d *delivery) {
	x.returnedLocked(o)
	x.keptLocked(o, d)
}

func (x *anycast) returnedLocked(o *outlet) {
	if x.away[o]--; x.away[o] <= 0 {
		delete(x.away, o)
	}
}

// finished is told when a copy has its outcome.
func (x *anycast) finished(o *outlet, d *delivery, b *endpoint.Batch) {
	x.mu.Lock()
	x.returnLocked(o, d)
	x.mu.Unlock()
	x.credit(o, b)
}

// credit gives one what waits, oldest first, as far as it takes it.
func (x *anycast) credit(o *outlet, b *endpoint.Batch) {
	for {
		x.mu.Lock()
		if !o.remote() {
			x.promiseLocked()
		}
		if x.waiting.len() == 0 {
			x.mu.Unlock()
			return
		}
		d := x.waiting.first().d
		if x.nearerLocked(o) || !x.giveLocked(o, d, false, b) {
			x.mu.Unlock()
			return
		}
		x.waiting.pop()
		x.mu.Unlock()
		d.distributed(b)
	}
}

// changed is told when somebody came or left. What waits for nobody is released, and publishers have credit, or not.
func (x *anycast) changed() {
	x.mu.Lock()
	x.forgetLocked()
	publishers := slices.Collect(maps.Keys(x.publishers))
	x.mu.Unlock()
	x.push()
	for _, p := range publishers {
		p.resize()
	}
}

// push gives away what waits, to whoever takes it, and returns whether something still waits. If there is nobody it is released.
func (x *anycast) push() bool {
	if !x.taken() {
		x.release()
	}
	all := x.address.targets().all
	for _, remote := range []bool{false, true} {
		for _, o := range all {
			if o.remote() == remote {
				x.credit(o, nil)
			}
		}
	}
	x.answerDrains()
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.busyLocked()
}

// busyLocked tells whether there is something to look after.
func (x *anycast) busyLocked() bool { return x.waiting.len() > 0 || len(x.drains) > 0 }

// release gives back all that waits.
func (x *anycast) release() {
	var late []*delivery
	x.mu.Lock()
	for ; x.waiting.len() > 0; x.waiting.pop() {
		late = append(late, x.waiting.first().d)
	}
	x.mu.Unlock()
	for _, d := range late {
		d.done(released, nil, nil)
		d.distributed(nil)
	}
}

// watch has a publisher's window follow whether anybody is there; false: no longer.
func (x *anycast) watch(p *publisher, begin bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if begin {
		x.publishers[p] = struct{}{}
	} else {
		delete(x.publishers, p)
	}
}

// end releases what waits: the address's distribution is another now.
func (x *anycast) end() (publishers []*publisher) {
	x.mu.Lock()
	x.ended = true
	publishers = slices.Collect(maps.Keys(x.publishers))
	clear(x.publishers)
	clear(x.promises)
	x.mu.Unlock()
	x.release()
	x.answerDrains()
	return publishers
}

// give gives the outlet a copy, which must have begun, if it takes it now; open: there will be an outcome.
func (o *outlet) give(d *delivery, b *endpoint.Batch) (sent, open bool) {
	if o = o.linkFor(d); o == nil {
		return false, false
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.gone || d.stream != nil && o.deadLocked() {
		return false, false
	}
	before := o.unsettled
	sent = o.sendLocked(d, nil, b)
	return sent, o.unsettled > before
}

// waitingAnycasts are those for which something waits. A consumer's credit is told to its own; that of another node, whose link is
// shared by all, has them looked at.
type waitingAnycasts struct {
	mu  sync.Mutex
	all map[*anycast]struct{}
}

func (w *waitingAnycasts) add(x *anycast) {
	w.mu.Lock()
	w.all[x] = struct{}{}
	w.mu.Unlock()
	if !x.push() { // somebody may have come, or have got credit, in between
		w.forget(x)
	}
}

func (w *waitingAnycasts) push() {
	w.mu.Lock()
	list := make([]*anycast, 0, len(w.all))
	for x := range w.all {
		list = append(list, x)
	}
	w.mu.Unlock()
	for _, x := range list {
		if !x.push() {
			w.forget(x)
		}
	}
}

func (w *waitingAnycasts) forget(x *anycast) {
	w.mu.Lock()
	defer w.mu.Unlock()
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.busyLocked() {
		delete(w.all, x)
	}
}
