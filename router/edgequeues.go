package router

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// An edge router does not hold the list of auto-created queues. It asks the interior router before it attaches a
// receiver, or a publisher that expects a queue or a topic. The interior router also notifies the edge when an address
// that its clients receive from becomes a queue.

// queueStatus is the interior router's statement about one address.
type queueStatus struct {
	Queue   bool   `json:"queue,omitempty"`   // each message goes to one receiver
	Refusal []byte `json:"refusal,omitempty"` // an encoded amqp.Rejected: why the queue was not created
}

// queueLookups holds the ResolveQueue calls of an edge router that wait for the interior router.
type queueLookups struct {
	mu      sync.Mutex
	pending map[string][]queueLookup
	unsent  map[string]bool // addresses to request on the current connection; true: create the queue
}

type queueLookup struct {
	create   bool
	deadline time.Time
	done     func(queue bool, err *amqp.Error)
}

// ResolveQueue asks the interior router. Without one, topics must keep working, so only creation waits.
func (u *uplink) ResolveQueue(address string, create bool, done func(bool, *amqp.Error)) bool {
	timeout := unanswered
	if !create {
		if u.above.Load() == nil {
			return false
		}
		timeout = u.alone.after
	}
	u.queues.add(address, queueLookup{create, time.Now().Add(timeout), done})
	u.flush(nil)
	return true
}

// OnQueue sets the function that is called when the interior router reports a queue.
func (u *uplink) OnQueue(f func(string)) { u.onQueue = f }

func (q *queueLookups) add(address string, l queueLookup) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.pending == nil {
		q.pending, q.unsent = map[string][]queueLookup{}, map[string]bool{}
	}
	q.pending[address] = append(q.pending[address], l)
	q.unsent[address] = q.unsent[address] || l.create
}

// resend marks all pending lookups for sending on a new connection.
func (q *queueLookups) resend() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for address, lookups := range q.pending {
		q.unsent[address] = slices.ContainsFunc(lookups, func(l queueLookup) bool { return l.create })
	}
}

// flush sends requests while the control link has credit.
func (q *queueLookups) flush(a *ascent, b *endpoint.Batch) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.unsent) > 0 {
		batch := some(q.unsent, 500)
		if !a.say(&fromEdge{Resolve: batch}, b) {
			return
		}
		for address := range batch {
			delete(q.unsent, address)
		}
	}
}

// complete finishes the lookups that status answers. A plain "not a queue" does not answer a request for creation.
func (q *queueLookups) complete(address string, status queueStatus) {
	var refusal *amqp.Error
	if status.Refusal != nil && !status.Queue {
		state, _, _ := amqp.DecodeState(status.Refusal)
		_, refusal = verdictOf(state)
	}
	q.mu.Lock()
	answered := q.removeLocked(address, func(l queueLookup) bool { return !l.create || status.Queue || refusal != nil })
	q.mu.Unlock()
	for _, l := range answered {
		l.finish(status.Queue, refusal)
	}
}

// expire fails overdue requests for creation, and treats the addresses of other overdue lookups as topics.
func (q *queueLookups) expire(now time.Time) {
	var overdue []queueLookup
	q.mu.Lock()
	for address := range q.pending {
		overdue = append(overdue, q.removeLocked(address, func(l queueLookup) bool { return now.After(l.deadline) })...)
	}
	q.mu.Unlock()
	for _, l := range overdue {
		l.finish(false, errNothingAbove)
	}
}

func (l queueLookup) finish(queue bool, createErr *amqp.Error) {
	if !l.create {
		createErr = nil
	}
	l.done(queue, createErr)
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

// resolveQueues answers an edge router's lookups, and reports the queues among the addresses that it newly wants.
func (h *below) resolveQueues(c *fromEdge) {
	st := h.router.store
	for address, wanted := range c.Wants {
		if wanted && st.Distribution(address) == store.Queue {
			h.sendQueueStatus(address, true, nil)
		}
	}
	for address, create := range c.Resolve {
		respond := func(queue bool, err *amqp.Error) { h.sendQueueStatus(address, queue, err) }
		if st.Distribution(address) != store.Multicast {
			respond(true, nil)
		} else if !st.ResolveQueue(address, create, respond) {
			respond(false, nil)
		}
	}
}

func (h *below) sendQueueStatus(address string, queue bool, refusal *amqp.Error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	status := h.queues[address] // a refusal that is still unsent must not be overwritten
	status.Queue = queue
	if refusal != nil {
		status.Refusal = amqp.AppendState(nil, amqp.Rejected{Error: refusal})
	}
	h.queues[address] = status
	h.flushLocked(nil)
}

// sendQueueStatus notifies an edge router that address is a queue.
func (e *edges) sendQueueStatus(edge, address string) {
	if h := e.named(edge); h != nil {
		h.sendQueueStatus(address, true, nil)
	}
}
