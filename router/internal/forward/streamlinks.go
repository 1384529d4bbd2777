package forward

import (
	"fmt"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Streamed messages go to another node on links of their own, since transfers of one link can't interleave, and in sessions of their own, since it
// is a session's window that holds them back. There are a few of these, opened as they are needed and kept.

// maxStreamLinks is how many streamed messages go to another node at once; more wait their turn behind others.
const maxStreamLinks = 8

// StreamQueue is such a link.
type StreamQueue struct{ SendQueue }

// main is the outlet that stands for the receiver.
func (o *SendQueue) main() *SendQueue {
	if o.primary != nil {
		return o.primary
	}
	return o
}

// forStreams is where streamed messages go; nil if they can't.
func (o *SendQueue) forStreams() *SendQueue {
	if o.streamQueue == nil {
		return o
	}
	if link := o.streamQueue(); link != nil {
		return link
	}
	o.mu.Lock()
	heir := o.successor
	o.mu.Unlock()
	if heir == nil {
		return nil
	}
	return heir.forStreams()
}

// StreamLinks are those to one node.
type StreamLinks struct {
	mu      sync.Mutex
	primary *SendQueue // its other copies go there; nil: there is no connection
	all     []*StreamQueue
}

// SetPrimary notes where the node's copies go that are not streamed; nil: it is not there any more.
func (l *StreamLinks) SetPrimary(to *SendQueue) {
	l.mu.Lock()
	l.primary = to
	l.mu.Unlock()
}

// pick finds the one that has the least to do, or opens one.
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

// Remove forgets a link, of which the others live on.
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

// Busy tells whether any large message is on its way.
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

// HasUnsettled tells whether outcomes are due of copies that have gone out.
func (o *SendQueue) HasUnsettled() bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.unsettled > 0
}

// busy is how many copies are on their way or wait.
func (o *SendQueue) busy() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.pruneStreamsLocked()
	return len(o.streams.all) + len(o.waiting) - o.head
}

func (l *StreamLinks) Deliveries() (n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, o := range l.all {
		n += o.Link.Deliveries()
	}
	return n
}
