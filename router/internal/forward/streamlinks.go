package forward

import (
	"cmp"
	"fmt"
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// maxStreamLinks is how many streamed messages go to one router at once. Further ones queue behind them.
const maxStreamLinks = 8

// main returns the receiver's primary queue.
func (q *SendQueue) main() *SendQueue {
	return cmp.Or(q.primary, q)
}

// forStreams returns the queue for a streamed message, or nil if there is none.
func (q *SendQueue) forStreams() *SendQueue {
	if q.streamQueue == nil {
		return q
	}
	if link := q.streamQueue(); link != nil {
		return link
	}
	q.mu.Lock()
	successor := q.successor
	q.mu.Unlock()
	if successor == nil {
		return nil
	}
	return successor.forStreams()
}

// StreamLinks is the pool of links for streamed messages to one router. Each such message needs a link of its own,
// because transfers on a link cannot interleave, and a session of its own, because the session window provides its
// backpressure. Links are opened on demand and then reused. The zero value is ready to use.
type StreamLinks struct {
	mu      sync.Mutex
	primary *SendQueue // nil while there is no connection
	all     []*SendQueue
}

// SetPrimary sets the router's primary queue, on whose connection links are opened. nil means that the connection is
// gone.
func (l *StreamLinks) SetPrimary(to *SendQueue) {
	l.mu.Lock()
	l.primary = to
	l.mu.Unlock()
}

// pick returns the least busy queue, opening a new one if all are busy. It returns nil if there is no connection.
func (l *StreamLinks) pick() *SendQueue {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.primary == nil {
		return nil
	}
	var best *SendQueue
	least := 0
	for _, q := range l.all {
		if busy := q.busy(); best == nil || busy < least {
			best, least = q, busy
		}
	}
	if best == nil || least > 0 && len(l.all) < maxStreamLinks {
		best = cmp.Or(l.openLocked(), best)
	}
	return best
}

func (l *StreamLinks) openLocked() *SendQueue {
	s, err := l.primary.Link.Conn().Begin()
	if err != nil {
		return nil
	}
	f := l.primary.fwd
	q := &SendQueue{fwd: f, primary: l.primary, Node: l.primary.Node, Edge: l.primary.Edge, Stream: true,
		mode: amqp.SenderMixed, window: f.cfg.NodeWindow}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.Link, err = s.NewSender(amqp.Attach{
		Name: fmt.Sprint(wire.LinkStream, ".", len(l.all)), SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{Address: f.cfg.Node}, Target: &amqp.Target{Address: wire.LinkStream},
	}, q)
	if err != nil {
		s.End(nil)
		return nil
	}
	l.all = append(l.all, q)
	return q
}

// Detached closes the queue and the session of a link that has been detached. It returns false, and does nothing, if the
// link is not one of the pool's.
func (l *StreamLinks) Detached(link endpoint.Link) bool {
	q, ok := link.Data().(*SendQueue)
	if !ok || !q.Stream {
		return false
	}
	l.mu.Lock()
	l.all = slices.DeleteFunc(l.all, func(x *SendQueue) bool { return x == q })
	l.mu.Unlock()
	q.Close(link.Conn().Batch())
	link.Session().End(nil)
	return true
}

// Busy reports whether any streamed message is buffered, being sent or unsettled.
func (l *StreamLinks) Busy() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.all, func(q *SendQueue) bool { return q.HasUnsettled() || q.busy() > 0 })
}

// HasUnsettled reports whether any copy that was sent has no outcome yet.
func (q *SendQueue) HasUnsettled() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.unsettled > 0
}

// busy is like Pending, but first removes the finished streams.
func (q *SendQueue) busy() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pruneStreamsLocked()
	return len(q.streams.all) + q.len()
}

// Deliveries returns the number of messages sent on the current links.
func (l *StreamLinks) Deliveries() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, q := range l.all {
		n += q.Link.Deliveries()
	}
	return n
}
