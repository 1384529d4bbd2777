package forward

import (
	"fmt"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// maxStreamLinks is how many streamed messages go to one router at once. Further ones queue behind them.
const maxStreamLinks = 8

// StreamQueue is the send queue of one of the StreamLinks, and the data of its link.
type StreamQueue struct{ SendQueue }

// main returns the receiver's primary queue.
func (o *SendQueue) main() *SendQueue {
	if o.primary != nil {
		return o.primary
	}
	return o
}

// forStreams returns the queue for a streamed message, or nil if there is none.
func (o *SendQueue) forStreams() *SendQueue {
	if o.streamQueue == nil {
		return o
	}
	if link := o.streamQueue(); link != nil {
		return link
	}
	o.mu.Lock()
	successor := o.successor
	o.mu.Unlock()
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
	all     []*StreamQueue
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
	var best *StreamQueue
	least := 0
	for _, o := range l.all {
		if busy := o.busy(); best == nil || busy < least {
			best, least = o, busy
		}
	}
	if best == nil || least > 0 && len(l.all) < maxStreamLinks {
		if o := l.openLocked(); o != nil {
			best = o
		}
	}
	if best == nil {
		return nil
	}
	return &best.SendQueue
}

func (l *StreamLinks) openLocked() *StreamQueue {
	s, err := l.primary.Link.Conn().Begin()
	if err != nil {
		return nil
	}
	f := l.primary.fwd
	o := &StreamQueue{SendQueue{fwd: f, primary: l.primary, Node: l.primary.Node, Edge: l.primary.Edge, mode: amqp.SenderMixed, window: f.cfg.NodeWindow}}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.Link, err = s.NewSender(amqp.Attach{
		Name: fmt.Sprint(wire.LinkStream, ".", len(l.all)), SndSettleMode: amqp.SenderMixed,
		Source: &amqp.Source{Address: f.cfg.Node}, Target: &amqp.Target{Address: wire.LinkStream},
	}, o)
	if err != nil {
		s.End(nil)
		return nil
	}
	l.all = append(l.all, o)
	return o
}

// Remove closes the queue of a link that has been detached.
func (l *StreamLinks) Remove(o *StreamQueue, b *endpoint.Batch) {
	l.mu.Lock()
	for i, x := range l.all {
		if x == o {
			l.all = append(l.all[:i:i], l.all[i+1:]...)
			break
		}
	}
	l.mu.Unlock()
	o.Close(b)
}

// Busy reports whether any streamed message is buffered, being sent or unsettled.
func (l *StreamLinks) Busy() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, o := range l.all {
		if o.HasUnsettled() || o.busy() > 0 {
			return true
		}
	}
	return false
}

// HasUnsettled reports whether any copy that was sent has no outcome yet.
func (o *SendQueue) HasUnsettled() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.unsettled > 0
}

// busy is like Pending, but first removes the finished streams.
func (o *SendQueue) busy() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.pruneStreamsLocked()
	return len(o.streams.all) + len(o.waiting) - o.head
}

// Deliveries returns the number of messages sent on the current links.
func (l *StreamLinks) Deliveries() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, o := range l.all {
		n += o.Link.Deliveries()
	}
	return n
}
