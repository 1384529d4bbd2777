package forward

import (
	"container/heap"
	"context"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/usermem"
	"github.com/posthouse/posthouse/router/store"
)

// A message with a delivery delay is admitted and stored at once, and the store delays its deliveries. The copies for
// non-durable subscribers are made only when the delay has ended. Until then the publisher's router keeps the message in
// memory, provided that the address has such a subscriber when the message is published.
//
// A connected edge router leaves all of this to its interior router, which therefore sends the edge a copy as well.

// planCopies sets routing.plan for an admitted message that has a delay. It returns an error if the delay cannot be
// honored.
func (r *route) planCopies(d *Delivery, admission store.Admission) *amqp.Error {
	f, name := r.p.fwd, r.address.Name
	early := d.envelope.delay.Remaining(time.Now().UnixMilli()) > 0
	d.routing.exclude = nil // a connected edge makes no copies of a message with a delay, so it needs one from here
	refuse := func(reason string) *amqp.Error {
		return amqp.Errorf(amqp.ErrCondNotImplemented, "cannot delay a message to %q: %s; use a queue", name, reason)
	}
	switch {
	case early && f.store.Brokered(name) != "":
		return refuse("its broker rule makes the publisher wait for the broker's outcome")
	case early && (r.address.Balancer() != nil || (f.uplink != nil && f.uplink.IsAnycast(name))):
		return refuse("its policy (distribution) gives each message to a live consumer")
	case d.envelope.resent:
		// An edge has sent the message before, so subscribers may have it. route.send makes no copies.
	case f.uplink != nil && admission.Kind == store.Durable:
		// This edge passes the message to its interior router, which sends a copy back when it is due.
		d.routing.plan = copyNever
	case !early:
		// The delay has already ended, so the copies are made now.
	case admission.Kind == store.Direct && f.store.EndToEnd(name): // r.endToEnd belongs to the reader goroutine
		return refuse("its policy (settlement) makes the publisher wait for a subscriber's outcome")
	case !r.address.hasSubscriber(d) && r.address.queue.Load() == nil, admission.Queue && r.address.Targets().forQueue == nil:
		// The message would wait for no receiver. A temporary queue counts as one. Of a queue's message, only wildcard
		// subscribers get copies.
		d.routing.plan = copyNever
	case d.stream == nil && r.p.memory.Delayed.Fits(delayedSize(d)) && !r.p.memory.IsFull():
		d.routing.plan = copyLater
	case admission.Kind == store.Durable: // a non-durable subscriber must not keep a message from being stored (G9)
		d.routing.plan = copyNever
		f.metrics.dropped.WithLabelValues(dropMemory).Inc()
	case d.stream != nil:
		return refuse("the message is too large to wait in memory")
	default:
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"node %s has no more memory for delayed messages to the non-durable subscribers of %q; use a queue or durable subscriptions",
			f.cfg.Node, name)
	}
	return nil
}

// delayedMessages holds the messages whose copies are made later.
type delayedMessages struct {
	fwd   *Forwarder
	added syncutil.Signal

	mu    sync.Mutex
	heap  delayedHeap
	count uint64 // of all messages ever added
}

type delayedMessage struct {
	delivery  *Delivery
	publisher *usermem.User
	address   *Address
	due       int64  // in Unix milliseconds
	number    uint64 // orders messages with the same due time
}

type delayedHeap []delayedMessage

func (h delayedHeap) Len() int { return len(h) }
func (h delayedHeap) Less(i, j int) bool {
	return h[i].due < h[j].due || (h[i].due == h[j].due && h[i].number < h[j].number)
}
func (h delayedHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *delayedHeap) Push(x any)   { *h = append(*h, x.(delayedMessage)) }
func (h *delayedHeap) Pop() any {
	n := len(*h) - 1
	last := (*h)[n]
	(*h)[n], *h = delayedMessage{}, (*h)[:n]
	return last
}

func delayedSize(d *Delivery) int64 { return int64(d.content.Footprint()) + bufferedOverhead }

// maxDelay keeps a delay within the range of a time.Duration.
const maxDelay = 100 * 365 * 24 * time.Hour

// add keeps a presettled twin of d until its delay ends, and counts that as an accepted copy of d.
func (m *delayedMessages) add(d *Delivery, address string, publisher *usermem.User) {
	twin := &Delivery{
		source: source{origin: noOrigin{}, settled: true},
		envelope: envelope{
			presettled: d.envelope.presettled,
			priority:   d.envelope.priority,
			conn:       d.envelope.conn,
			callPart:   d.envelope.callPart,
		},
		routing: routing{onEnqueue: true, expects: d.routing.expects},
		content: d.content.Share(),
		outcome: outcome{pending: 1},
	}
	twin.retainBuffered(publisher.Budget)
	now := time.Now().UnixMilli()
	due := now + 1 + min(d.envelope.delay.Remaining(now), maxDelay.Milliseconds()) // now is rounded down
	a := m.fwd.Table.acquire(address)
	m.mu.Lock()
	m.count++
	publisher.Delayed.Add(delayedSize(twin))
	heap.Push(&m.heap, delayedMessage{twin, publisher, a, due, m.count})
	m.mu.Unlock()
	m.added.Notify()

	d.mu.Lock()
	d.outcome.merge(accepted, nil)
	d.mu.Unlock()
}

// take removes the first message if it is due at now. Otherwise it returns how long to wait.
func (m *delayedMessages) take(now time.Time) (next delayedMessage, wait time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.heap) == 0 {
		m.heap = nil
		return next, maxDelay
	}
	if wait = time.UnixMilli(m.heap[0].due).Sub(now); wait > 0 {
		return next, min(wait, time.Second) // the wall clock may change
	}
	next = heap.Pop(&m.heap).(delayedMessage)
	next.publisher.Delayed.Add(-delayedSize(next.delivery))
	return next, 0
}

// run gives each message to the subscribers that its address has when it is due, until ctx is done.
func (m *delayedMessages) run(ctx context.Context) {
	for ctx.Err() == nil {
		next, wait := m.take(time.Now())
		if wait == 0 {
			next.delivery.distribute(m.fwd, next.address, nil)
			m.fwd.Table.release(next.address)
			continue
		}
		select {
		case <-ctx.Done():
		case <-m.added:
		case <-time.After(wait):
		}
	}
}

// discard frees the messages that still wait when the router has stopped.
func (m *delayedMessages) discard() { m.dropUser(nil) }

// dropUser frees the messages of one publisher, or of all if publisher is nil.
func (m *delayedMessages) dropUser(publisher *usermem.User) {
	var waiting, kept delayedHeap
	m.mu.Lock()
	for _, x := range m.heap {
		if publisher == nil || x.publisher == publisher {
			waiting = append(waiting, x)
		} else {
			kept = append(kept, x)
		}
	}
	m.heap = kept
	heap.Init(&m.heap)
	m.mu.Unlock()
	if len(waiting) > 0 {
		m.fwd.cfg.Logger.Warn("dropping delayed messages for non-durable subscribers", "messages", len(waiting))
	}
	for _, x := range waiting {
		x.publisher.Delayed.Add(-delayedSize(x.delivery))
		x.delivery.Distributed(nil)
		m.fwd.Table.release(x.address)
	}
}

// UsersChanged drops the delayed copies that removed users have left for non-durable subscribers. Their other messages
// end with their connections, or belong to the receivers.
func (f *Forwarder) UsersChanged() {
	state := f.cfg.Guard.State()
	if state == nil {
		return
	}
	for _, user := range f.memory.Users() {
		isLogin := user.User() != "" && !strings.HasPrefix(user.User(), EdgeUserPrefix)
		if isLogin && state.Users[user.User()] == nil && user.Delayed.Held() > 0 {
			f.delayed.dropUser(user)
		}
	}
}
