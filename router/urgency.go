package router

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Between nodes, copies of urgent messages go before others, and those of bulk behind them: each by a link of its own, in a session of its own, so that neither credit nor window that
// one of them waits for holds up another. So order is kept among messages of one urgency.

// urgencies is how many there are.
const urgencies = int(endpoint.PriorityHigh-endpoint.PriorityLow) + 1

// directLinks are the names of the links, by urgency.
var directLinks = [urgencies]string{linkDirect + ".bulk", linkDirect, linkDirect + ".urgent"}

// rank is an urgency's place in arrays.
func rank(u endpoint.Priority) int { return int(u - endpoint.PriorityLow) }

// urgencyOf is that of a message with this priority (3.2.1). Most have none, which is 4.
func urgencyOf(priority uint8) endpoint.Priority {
	switch {
	case priority < amqp.DefaultPriority:
		return endpoint.PriorityLow
	case priority > amqp.DefaultPriority:
		return endpoint.PriorityHigh
	}
	return endpoint.PriorityNormal
}

// urgency is that of a message: by the address's policy, or by its own header.
func (r *route) urgency(s *amqp.Sections) endpoint.Priority {
	if !r.own {
		return urgencyOf(r.priority)
	}
	if h, err := s.Header(); err == nil {
		return urgencyOf(h.Priority)
	}
	return endpoint.PriorityNormal // it has been read before, so this is never so
}

// linkFor finds the link for a copy; nil: there is none.
func (o *outlet) linkFor(d *delivery) *outlet {
	switch {
	case d.stream != nil:
		return o.forStreams()
	case o.ranks != nil:
		return o.ranks[rank(d.urgency)]
	}
	return o
}

// links are all those for copies that are not streamed.
func (o *outlet) links() []*outlet {
	if o.ranks == nil {
		return []*outlet{o}
	}
	return o.ranks[:]
}

// openDirect attaches the links for copies of direct messages, the usual one in this session. It returns that.
func (x *outbound) openDirect(usual *endpoint.Session) (main *nodeOutlet, err error) {
	n, r := x.node, x.node.nodes.router
	main = &nodeOutlet{}
	ranks := &[urgencies]*outlet{}
	for u := endpoint.PriorityLow; u <= endpoint.PriorityHigh; u++ {
		o, s := main, usual
		if u != endpoint.PriorityNormal {
			o = &nodeOutlet{outlet{of: &main.outlet}}
			if s, err = usual.Conn().Begin(); err != nil {
				return nil, err
			}
		}
		name := directLinks[rank(u)]
		attach := amqp.Attach{Name: name, SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{Address: r.cfg.Node}, Target: &amqp.Target{Address: name}}
		if o.sender, err = s.NewSender(attach, o); err != nil {
			return nil, err
		}
		o.sender.SetPriority(u)
		o.router, o.node, o.mode, o.window = r, n.peer.Name, amqp.SenderMixed, r.cfg.NodeWindow
		ranks[rank(u)] = &o.outlet
	}
	main.open, main.ranks = x.streams.link, ranks
	x.streams.connect(&main.outlet)
	return main, nil
}
