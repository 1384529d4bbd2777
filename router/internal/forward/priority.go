package forward

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Copies between routers fall into three priority classes. Each class has its own link and session, so that a class
// that waits for credit or for its session window does not delay another. Order is preserved only within a class.

// NumPriorities is the number of priority classes.
const NumPriorities = int(endpoint.PriorityHigh-endpoint.PriorityLow) + 1

// DirectLinks holds the names of the links for direct messages, from the lowest priority to the highest.
var DirectLinks = [NumPriorities]string{wire.LinkDirect + ".bulk", wire.LinkDirect, wire.LinkDirect + ".urgent"}

// priorityIndex returns the index of a priority class in arrays such as DirectLinks.
func priorityIndex(u endpoint.Priority) int { return int(u - endpoint.PriorityLow) }

// priorityClass returns the class of an AMQP message priority (3.2.1), whose default is 4.
func priorityClass(priority uint8) endpoint.Priority {
	switch {
	case priority < amqp.DefaultPriority:
		return endpoint.PriorityLow
	case priority > amqp.DefaultPriority:
		return endpoint.PriorityHigh
	}
	return endpoint.PriorityNormal
}

// priorityOf returns the class of a message, from the address's policy or else from its header.
func (r *route) priorityOf(s *amqp.Sections) endpoint.Priority {
	if !r.perMessagePriority {
		return priorityClass(r.priority)
	}
	if h, err := s.Header(); err == nil {
		return priorityClass(h.Priority)
	}
	return endpoint.PriorityNormal // unreachable: scan has validated the header
}

// queueFor returns the queue of this receiver that carries d, or nil if there is none.
func (q *SendQueue) queueFor(d *Delivery) *SendQueue {
	switch {
	case d.stream != nil:
		return q.forStreams(d.stream.party)
	case q.byPriority != nil:
		return q.byPriority[priorityIndex(d.envelope.priority)]
	}
	return q
}

// ByPriority returns the receiver's queues for messages that are not streamed, from the lowest priority to the highest.
func (q *SendQueue) ByPriority() []*SendQueue {
	if q.byPriority == nil {
		return []*SendQueue{q}
	}
	return q.byPriority[:]
}

// OpenPeerQueues attaches the links for direct messages to another router, and returns the primary queue, which has
// normal priority and uses the given session. The data of each link is its *SendQueue.
func (f *Forwarder) OpenPeerQueues(session *endpoint.Session, node string, streams *StreamLinks) (main *SendQueue, err error) {

	main = &SendQueue{}
	queues := &[NumPriorities]*SendQueue{}
	for u := endpoint.PriorityLow; u <= endpoint.PriorityHigh; u++ {
		q, s := main, session
		if u != endpoint.PriorityNormal {
			q = &SendQueue{primary: main}
			if s, err = session.Conn().Begin(); err != nil {
				return nil, err
			}
		}
		name := DirectLinks[priorityIndex(u)]
		attach := amqp.Attach{Name: name, SndSettleMode: amqp.SenderMixed,
			Source: &amqp.Source{Address: f.cfg.Node}, Target: &amqp.Target{Address: name}}
		if q.Link, err = s.NewSender(attach, q); err != nil {
			return nil, err
		}
		q.Link.SetPriority(u)
		q.fwd = f
		q.Node = node
		q.mode = amqp.SenderMixed
		q.window = f.cfg.NodeWindow
		queues[priorityIndex(u)] = q
	}
	main.streamQueue = streams.pick
	main.byPriority = queues
	streams.SetPrimary(main)
	return main, nil
}
