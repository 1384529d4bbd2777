package forward

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A streamed message occupies its link for as long as its slowest subscriber, or its publisher, likes. So messages queue
// only behind those of their own party (G15).
const (
	// sharedStreamLinks is how many links to one router may be busy before a party that has one gets no further one.
	sharedStreamLinks = 8
	// maxStreamLinks bounds the links to one router. Beyond it, parties share links.
	maxStreamLinks = 32
)

// streamParty is the user who has published a streamed message. Without one, the first segment of the address
// stands in, because permissions usually divide addresses by it.
type streamParty struct {
	user    userID
	segment string
}

func partyOf(user userID, address string) streamParty {
	if user != noUser {
		return streamParty{user: user}
	}
	if i := strings.IndexAny(address, "/."); i >= 0 {
		address = address[:i]
	}
	return streamParty{segment: address}
}

// main returns the receiver's primary queue.
func (q *SendQueue) main() *SendQueue {
	return cmp.Or(q.primary, q)
}

// forStreams returns the queue for a streamed message, or nil if there is none.
func (q *SendQueue) forStreams(party streamParty) *SendQueue {
	if q.streamQueue == nil {
		return q
	}
	if link := q.streamQueue(party); link != nil {
		return link
	}
	q.mu.Lock()
	successor := q.successor
	q.mu.Unlock()
	if successor == nil {
		return nil
	}
	return successor.forStreams(party)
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

// pick returns the queue for a party's next streamed message: an idle one, a new one, or else a busy one. It returns
// nil if there is no connection, or if there is no link and none can be opened.
func (l *StreamLinks) pick(party streamParty) *SendQueue {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.primary == nil {
		return nil
	}
	var idle *SendQueue
	var own, others leastBusy
	for _, q := range l.all {
		switch busy := q.busy(); {
		case busy == 0:
			idle = cmp.Or(idle, q)
		case q.party == party:
			own.add(q, busy)
		default:
			others.add(q, busy)
		}
	}
	if own.links > 0 && own.links+others.links >= sharedStreamLinks {
		// Many links are busy. The remaining ones are kept for the parties that have none (G15).
		return own.queue
	}
	if idle == nil && len(l.all) < maxStreamLinks {
		idle = l.openLocked()
	}
	if idle == nil {
		// No link can be opened. The message waits behind its own party if possible, and behind another one otherwise.
		return cmp.Or(own.queue, others.queue)
	}
	idle.party = party
	return idle
}

// leastBusy finds the queue with the fewest messages.
type leastBusy struct {
	queue *SendQueue
	busy  int
	links int // how many were compared
}

func (l *leastBusy) add(q *SendQueue, busy int) {
	if l.links == 0 || busy < l.busy {
		l.queue = q
		l.busy = busy
	}
	l.links++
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
