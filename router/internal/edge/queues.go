package edge

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An edge router does not hold the list of auto-created queues. So the edge sends the interior router a lookup, which asks
// whether an address is a queue, and may ask to create the queue. A lookup precedes the attach of a receiver, and of a publisher
// that expects a queue or a topic. The interior router also notifies the edge when an address that the edge's clients receive
// from becomes a queue.

// queueLookups holds the ResolveQueue calls of an edge router that wait for the interior router.
type queueLookups struct {
	mu      sync.Mutex
	pending map[string][]queueLookup
	// The addresses that are still to be looked up on the current connection. The value is the user for whom to create the queue,
	// or empty.
	unsent map[string]string
}

type queueLookup struct {
	creator  string // the user who asks to create the queue, or empty
	required bool   // the caller cannot fall back to a topic
	deadline time.Time
	done     func(queue bool, err *amqp.Error)
}

// ResolveQueue implements store.Store by asking the interior router. Topics must keep working without an interior router, so only
// a request with AutoCreate waits for a connection.
func (u *Uplink) ResolveQueue(r store.QueueRequest, done func(bool, *amqp.Error)) bool {
	switch {
	case r.AutoCreate:
		u.queues.add(r.Address, queueLookup{creator: cmp.Or(r.User, auth.Anonymous), deadline: time.Now().Add(requestTimeout), done: done})
	case u.conn.Load() == nil:
		// The edge has no interior router to ask, so the caller treats the address as a topic.
		return false
	default:
		u.queues.add(r.Address, queueLookup{required: r.Required, deadline: time.Now().Add(u.partition.timeout), done: done})
	}
	u.flush(nil)
	return true
}

// OnQueue sets the function that is called when the interior router reports a queue.
func (u *Uplink) OnQueue(f func(string)) { u.onQueue = f }

// OnTopicLeft does nothing, because the interior router decides whether an address is known as a topic.
func (*Uplink) OnTopicLeft(func(string)) {}

func (q *queueLookups) add(address string, l queueLookup) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.pending == nil {
		q.pending = map[string][]queueLookup{}
		q.unsent = map[string]string{}
	}
	q.pending[address] = append(q.pending[address], l)
	q.unsent[address] = cmp.Or(q.unsent[address], l.creator)
}

// resend marks all pending lookups for sending on a new connection.
func (q *queueLookups) resend() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for address := range q.pending {
		q.resendLocked(address)
	}
}

func (q *queueLookups) resendLocked(address string) {
	for _, l := range q.pending[address] {
		q.unsent[address] = cmp.Or(q.unsent[address], l.creator)
	}
}

func (q *queueLookups) flush(a *uplinkConn, b *endpoint.Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.unsent) > 0 {
		batch := wire.Chunk(q.unsent)
		if !a.sendControl(&wire.FromEdge{Resolve: batch}, b) {
			return
		}
		wire.DeleteChunk(q.unsent, batch)
	}
}

// complete finishes the lookups that a response from the interior router answers.
func (q *queueLookups) complete(address string, status wire.QueueStatus) {
	var refusal *amqp.Error
	if !status.Queue {
		refusal = wire.DecodeRefusal(status.Refusal)
	}
	q.mu.Lock()
	// If the queue exists, the response answers every lookup. Otherwise a lookup that asks to create the queue stays pending,
	// unless the response is about that lookup's user (status.Creator).
	answered := q.removeLocked(address, func(l queueLookup) bool { return status.Queue || l.creator == "" || l.creator == status.Creator })
	if refusal != nil {
		delete(q.unsent, address)
		q.resendLocked(address) // Creation was refused for status.Creator. Ask again for the remaining users, who may still have quota.
	}
	q.mu.Unlock()
	for _, l := range answered {
		l.finish(status.Queue, refusal)
	}
}

// expire finishes the overdue lookups. A lookup that creates or requires a queue fails, and any other lookup treats the address
// as a topic.
func (q *queueLookups) expire(now time.Time) {
	var overdue []queueLookup
	q.mu.Lock()
	for address := range q.pending {
		overdue = append(overdue, q.removeLocked(address, func(l queueLookup) bool { return now.After(l.deadline) })...)
	}
	q.mu.Unlock()
	for _, l := range overdue {
		l.finish(false, errDisconnected)
	}
}

func (l queueLookup) finish(queue bool, err *amqp.Error) {
	// Lookups for the same address share a response, so err may be about another caller's attempt to create the queue. Pass err
	// on only if this lookup asked for creation, or if it requires a queue and an outage has left the address's type unknown.
	isConcerned := l.creator != "" || (l.required && store.IsOutage(err))
	if !isConcerned {
		err = nil
	}
	l.done(queue, err)
}

func (q *queueLookups) removeLocked(address string, match func(queueLookup) bool) (removed []queueLookup) {
	rest := slices.DeleteFunc(q.pending[address], func(l queueLookup) bool {
		if !match(l) {
			return false
		}
		removed = append(removed, l)
		return true
	})
	if len(rest) > 0 {
		q.pending[address] = rest
	} else {
		delete(q.pending, address)
		delete(q.unsent, address)
	}
	return removed
}
