package publisher

import (
	"container/heap"
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// This file implements a message's delivery delay for non-durable subscribers. Queues and durable subscriptions need no help: the
// message is stored at once, and the store delays the deliveries. But non-durable subscribers get their copies directly from the
// routers. So the publisher's router keeps the message in memory, and makes the copies when the delay ends. It does so only if
// the address has such a subscriber when the message is published.
//
// An edge router that is connected to an interior router does not keep the message itself. The interior router keeps it, and when
// the delay ends sends a copy back for the edge's own subscribers.

// planCopies decides whether the copies of a message with a delay are made now, later or never, and sets m.plan. admission is the
// store's decision to store the message (Durable) or only to deliver it (Direct). planCopies returns an error if the delay cannot
// be honored.
func (r *route) planCopies(m *message, admission store.Admission) *amqp.Error {
	mgr, name := r.p.manager, r.address.Name
	early := m.delay.Remaining(time.Now().UnixMilli()) > 0
	// If m came from an edge, do not exclude that edge from the copies, as is normally done. The edge has not given a delayed
	// message to its own subscribers.
	m.exclude = nil
	refuse := func(reason string) *amqp.Error {
		return amqp.Errorf(amqp.ErrCondNotImplemented, "cannot delay a message to %q: %s; use a queue", name, reason)
	}
	switch {
	case early && mgr.store.Brokered(name) != "":
		return refuse("its broker rule makes the publisher wait for the broker's outcome")
	case early && (r.address.Balancer() != nil || (mgr.uplink != nil && mgr.uplink.IsAnycast(name))):
		return refuse("its policy (distribution) gives each message to a live consumer")
	case m.resent:
		// An edge has resent the message, so subscribers may already have a copy. No plan is needed, because route.send makes no
		// copies of such a message.
	case mgr.uplink != nil && admission.Kind == store.Durable:
		// This edge passes the message to the interior router, which sends a copy back when the delay ends.
		m.plan = copyNever
	case !early:
		// The delay has already ended, so the copies are made now.
	case admission.Kind == store.Direct && mgr.store.EndToEnd(name):
		// Ask the store, because only the connection's reader goroutine may read the cached r.endToEnd.
		return refuse("its policy (settlement) makes the publisher wait for a subscriber's outcome")
	case !r.address.HasSubscriber(m.Delivery) && !r.address.HasQueue(), admission.Queue && !r.address.Targets().HasWildcards():
		// No receiver would get a copy, so the message need not be kept in memory. That is so in two cases:
		//   - The address has neither a subscriber nor a temporary queue.
		//   - The address is a stored queue, whose copies go only to wildcard subscribers, and there are none.
		m.plan = copyNever
	case !m.IsStream() && r.p.memory.Delayed.Fits(delayedSize(m.Delivery)) && !r.p.memory.IsFull():
		m.plan = copyLater
	case admission.Kind == store.Durable:
		// The message cannot wait in memory. Drop the copies but store the message, because a non-durable subscriber must not
		// keep a message from being stored (guarantee G9).
		m.plan = copyNever
		mgr.cfg.Copies.Dropped(delivery.DropMemory, 1)
	case m.IsStream():
		return refuse("the message is too large to wait in memory")
	default:
		return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
			"node %s has no more memory for delayed messages to the non-durable subscribers of %q; use a queue or durable subscriptions",
			mgr.cfg.Node, name)
	}
	return nil
}

// delayedMessages holds the messages whose copies are made later.
type delayedMessages struct {
	table  *table.Table
	logger *slog.Logger
	added  syncutil.Signal

	mu    sync.Mutex
	heap  delayedHeap
	count uint64 // messages ever added
}

type delayedMessage struct {
	delivery  *delivery.Delivery
	publisher *buffer.UserMemory
	address   *table.Address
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

func delayedSize(d *delivery.Delivery) int64 {
	return int64(d.Content.Footprint()) + delivery.BufferedOverhead
}

// maxDelay keeps a delay within the range of a time.Duration.
const maxDelay = 100 * 365 * 24 * time.Hour

// add keeps a presettled copy of m until the delay ends. For the outcome of m, that copy counts as accepted.
func (q *delayedMessages) add(m *message, address string, publisher *buffer.UserMemory) {
	delayed := delivery.NewLocal(nil, m.Envelope, m.Content.Share())
	delayed.OnEnqueue = true
	delayed.RetainBuffered(publisher.Budget)
	delayed.Release() // Drop the initial reference from NewLocal. The reference from RetainBuffered takes its place.
	now := time.Now().UnixMilli()
	due := now + 1 + min(m.delay.Remaining(now), maxDelay.Milliseconds()) // add 1 ms, because now is rounded down
	a := q.table.Acquire(address)
	q.mu.Lock()
	q.count++
	publisher.Delayed.Add(delayedSize(delayed))
	heap.Push(&q.heap, delayedMessage{delayed, publisher, a, due, q.count})
	q.mu.Unlock()
	q.added.Notify()
	m.Record(delivery.Accepted, nil)
}

// take removes and returns the first message if that message is due at now. Otherwise take returns how long to wait.
func (q *delayedMessages) take(now time.Time) (next delayedMessage, wait time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.heap) == 0 {
		q.heap = nil
		return next, maxDelay
	}
	if wait = time.UnixMilli(q.heap[0].due).Sub(now); wait > 0 {
		return next, min(wait, time.Second) // Check again within a second, because the wall clock may jump.
	}
	next = heap.Pop(&q.heap).(delayedMessage)
	next.publisher.Delayed.Add(-delayedSize(next.delivery))
	return next, 0
}

// run distributes each message when the delay ends, to the subscribers that exist at that time. It returns when ctx is done.
func (q *delayedMessages) run(ctx context.Context) {
	for ctx.Err() == nil {
		next, wait := q.take(time.Now())
		if wait == 0 {
			q.table.Distribute(next.delivery, next.address, table.Source{}, nil)
			q.table.Release(next.address)
			continue
		}
		select {
		case <-ctx.Done():
		case <-q.added:
		case <-time.After(wait):
		}
	}
}

// dropUser frees the delayed messages of one user, or of all users if publisher is nil.
func (q *delayedMessages) dropUser(publisher *buffer.UserMemory) {
	var waiting, others delayedHeap
	q.mu.Lock()
	for _, x := range q.heap {
		if publisher == nil || x.publisher == publisher {
			waiting = append(waiting, x)
		} else {
			others = append(others, x)
		}
	}
	q.heap = others
	heap.Init(&q.heap)
	q.mu.Unlock()
	if len(waiting) > 0 {
		q.logger.Warn("dropping delayed messages for non-durable subscribers", "messages", len(waiting))
	}
	for _, x := range waiting {
		x.publisher.Delayed.Add(-delayedSize(x.delivery))
		x.delivery.Distributed(nil)
		q.table.Release(x.address)
	}
}

// UsersChanged drops the delayed messages that this router holds in memory for users who have been removed. A removed user's
// other messages need no cleanup: they end with the user's connections, or already belong to the receivers.
func (mgr *Manager) UsersChanged() {
	state := mgr.cfg.Guard.State()
	if state == nil {
		return
	}
	for _, user := range mgr.cfg.Memory.Users() {
		isLogin := user.User() != "" && !strings.HasPrefix(user.User(), naming.EdgeUserPrefix)
		if isLogin && state.Users[user.User()] == nil && user.Delayed.Held() > 0 {
			mgr.delayed.dropUser(user)
		}
	}
}

// copyPlan says when a message's non-durable subscribers get their copies.
type copyPlan uint8

const (
	copyNow copyPlan = iota
	copyLater
	copyNever
)
