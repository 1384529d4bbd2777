package forward

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Between nodes, copies of urgent messages go before others, and those of bulk behind them: each by a link of its own, in a session of its own, so that neither credit nor window that
// one of them waits for holds up another. So order is kept among messages of one urgency.

// NumPriorities is how many there are.
const NumPriorities = int(endpoint.PriorityHigh-endpoint.PriorityLow) + 1

// DirectLinks are the names of the links, by urgency.
var DirectLinks = [NumPriorities]string{wire.LinkDirect + ".bulk", wire.LinkDirect, wire.LinkDirect + ".urgent"}

// priorityIndex is an urgency's place in arrays.
func priorityIndex(u endpoint.Priority) int { return int(u - endpoint.PriorityLow) }

// priorityClass is that of a message with this priority (3.2.1). Most have none, which is 4.
func priorityClass(priority uint8) endpoint.Priority {
	switch {
	case priority < amqp.DefaultPriority:
		return endpoint.PriorityLow
	case priority > amqp.DefaultPriority:
		return endpoint.PriorityHigh
	}
	return endpoint.PriorityNormal
}

// priorityOf is that of a message: by the address's policy, or by its own header.
func (r *route) priorityOf(s *amqp.Sections) endpoint.Priority {
	if !r.perMessagePriority {
		return priorityClass(r.priority)
	}
	if h, err := s.Header(); err == nil {
		return priorityClass(h.Priority)
	}
	return endpoint.PriorityNormal // it has been read before, so this is never so
}

// queueFor finds the link for a copy; nil: there is none.
func (o *SendQueue) queueFor(d *Delivery) *SendQueue {
	switch {
	case d.stream != nil:
		return o.forStreams()
	case o.byPriority != nil:
		return o.byPriority[priorityIndex(d.priority)]
	}
	return o
}

// ByPriority are all those for copies that are not streamed.
func (o *SendQueue) ByPriority() []*SendQueue {
	if o.byPriority == nil {
		return []*SendQueue{o}
	}
	return o.byPriority[:]
}

// OpenPeerQueues attaches the links for copies of direct messages, the usual one in this session. It returns that.
func (f *Forwarder) OpenPeerQueues(usual *endpoint.Session, node string, streams *StreamLinks) (main *SendQueue, err error) {

	main = &SendQueue{}
	ranks := &[NumPriorities]*SendQueue{}
	for u := endpoint.PriorityLow; u <= endpoint.PriorityHigh; u++ {
		o, s := main, usual
		if u != endpoint.PriorityNormal {
			o = &SendQueue{primary: main}
			if s, err = usual.Conn().Begin(); err != nil {
				return nil, err
			}
		}
		name := DirectLinks[priorityIndex(u)]
		attach := amqp.Attach{Name: name, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: f.cfg.Node}, Target: &amqp.Target{Address: name}}
		if o.Link, err = s.NewSender(attach, o); err != nil {
			return nil, err
		}
		o.Link.SetPriority(u)
		o.fwd, o.Node, o.mode, o.window = f, node, amqp.SenderMixed, f.cfg.NodeWindow
		ranks[priorityIndex(u)] = o
	}
	main.streamQueue, main.byPriority = streams.pick, ranks
	streams.SetPrimary(main)
	return main, nil
}
