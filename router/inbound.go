package router

import (
	"bytes"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// inbound is a connection that another node has dialled: what it tells, what it asks of the waypoint, and copies for
// the clients of this node.
type inbound struct {
	endpoint.BaseHandler
	nodes  *nodes
	caller *node // who it is said to be; nil: it says so itself
	from   *node
	conn   *endpoint.Conn
	start  uint64    // of the node
	came   time.Time // this connection

	// Guarded by from.mu.
	turn  uint64   // counts the connections from there
	then  []func() // what waits for earlier ones (node.behind)
	first bool     // there are none that it has to wait for
}

// inboundCredit is what each link from another node is given, and given again as soon as a message is in: what
// waits for slow clients waits in their windows and not in this link, so that no address holds up another.
const inboundCredit = 4096

// Opened finds out who it is.
func (in *inbound) Opened(c *endpoint.Conn, remote *amqp.Open) {
	n, err := in.nodes.identify(remote)
	if err == nil && in.caller == nil {
		err = in.nodes.admitNode(c.NetConn(), n.peer.Name)
	}
	if err == nil && in.caller != nil && in.caller != n {
		err = amqp.Errorf(amqp.ErrCondNotAllowed, "node %q has come as node %q", n.peer.Name, in.caller.peer.Name)
	}
	if err != nil {
		in.nodes.router.cfg.Logger.Warn("refused a connection at the nodes' port", "remote", c.NetConn().RemoteAddr().String(), "error", err)
		c.Close(err)
		return
	}
	in.from, in.conn, in.came = n, c, time.Now()
	in.start, _ = remote.Properties[propStart].(uint64)
	n.calls(in)
}

// Attached takes the links that there are between nodes.
func (in *inbound) Attached(l endpoint.Link) {
	r, ok := l.(*endpoint.Receiver)
	if !ok || in.from == nil || l.Remote().Target == nil {
		l.Refuse(amqp.Errorf(amqp.ErrCondNotAllowed, "there is no such link between nodes"))
		return
	}
	switch name := l.Remote().Target.Address; name {
	case linkControl, linkWaypoint:
		l.SetData(name)
	case directLinks[0], directLinks[1], directLinks[2]:
		l.SetData(&directIn{router: in.nodes.router, from: in.from, link: r, urgency: endpoint.PriorityLow + endpoint.Priority(slices.Index(directLinks[:], name))})
	case linkStream:
		l.SetData(&directIn{router: in.nodes.router, from: in.from, link: r, streams: true})
		r.SetStreamThreshold(MaxCaptured)
	default:
		l.Refuse(amqp.Errorf(amqp.ErrCondNotFound, "there is no link %q between nodes", name))
		return
	}
	answer := l.AttachResponse()
	answer.MaxMessageSize = in.nodes.maxMessage()
	in.from.behind(in, func() { r.Accept(answer, inboundCredit) })
}

// Delivered takes in what came.
func (in *inbound) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	b := r.Conn().Batch()
	switch x := r.Data().(type) {
	case *directIn:
		x.delivered(d, b)
	case string:
		in.message(x, d, r.Conn())
	}
	r.Grant(1, b)
}

func (in *inbound) message(link string, d *endpoint.Delivery, c *endpoint.Conn) {
	var err error
	if link == linkWaypoint {
		err = in.nodes.received(in.from.peer.Name, d.Message.Bytes())
	} else {
		var msg control
		if err = decode(d.Message.Bytes(), &msg); err == nil {
			in.from.heard(in, &msg)
		}
	}
	if err != nil {
		in.nodes.router.cfg.Logger.Error("node sent what can't be read", "node", in.from.peer.Name, "link", link, "error", err)
		c.Close(amqp.Errorf(amqp.ErrCondInvalidField, "%s: %v", link, err))
	}
}

// SenderState handles a copy that the other node has settled itself.
func (in *inbound) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if x, ok := r.Data().(*directIn); ok && settled {
		x.senderSettled(ref, state, r.Conn().Batch())
	}
}

// Detached notes that the other node goes on by another connection, when all is dealt with that was in front of that word.
func (in *inbound) Detached(l endpoint.Link, d endpoint.Detached) {
	if l.Data() == linkControl && !d.Lost {
		in.from.hangsUp(in)
	}
}

// Closed forgets what the other node told.
func (in *inbound) Closed(*endpoint.Conn, error) {
	if in.from != nil {
		in.from.silent(in)
		in.from.hangsUp(in)
	}
}

// directIn is the link on which copies of direct messages come in from another node: for clients of this one, and for nodes that are reached by it.
type directIn struct {
	router  *Router
	from    *node
	link    *endpoint.Receiver
	streams bool // it is for those that are streamed
	urgency endpoint.Priority
	open    openDeliveries

	// Of the last copy: the next one is mostly for the same nodes. Owned by the connection's reader goroutine.
	note  []byte
	known *junctions
	at    *junction
}

func (in *directIn) delivered(m *endpoint.Delivery, b *endpoint.Batch) {
	d := newDelivery(in, m)
	d.urgency, d.format = in.urgency, formatAMQP
	if m.Format != formatAMQP {
		d.onEnqueue, d.presettled = true, m.Format == formatOnEnqueueSettled
	}
	defer in.open.add(d)
	to, note, err := d.arrive(in.streams)
	if err != nil {
		d.unreadable(err, b)
		return
	}
	at := forThisNode
	if note != nil {
		at = in.junction(note)
	}
	var clients []*outlet
	var queue *tempQueue
	if at.here {
		name, _ := to.Value.Text()
		if a := in.router.table.find(string(name)); a != nil {
			switch x := a.any.Load(); {
			case note != nil || a.temporary != "" || in.from == nil:
			case x != nil:
				d.onEnqueue = false
				x.offerFrom(in.from, in, d, b)
				return
			default: // it is for one, which this node has not heard yet: it would give it to all
				d.refuse(nothing, nil, b)
				return
			}
			clients, queue = a.targets().all, a.queue.Load()
		} else if o := in.router.table.below(string(name)); o != nil {
			clients = []*outlet{o}
		}
	}
	if name, _ := to.Value.Text(); len(name) == 0 && len(at.ways) > 0 {
		d.mark = true
		in.router.marks.add(d, at.ways)
	}
	if !d.settled {
		d.pace(nil)
	}
	in.router.streaming.begin(d)
	in.give(d, at, clients, queue, &to, b)
	d.send(at.ways, &to, b)
	in.router.streaming.end(d)
	d.lose(in.router, dropWay, at.lost, b)
	d.distributed(b)
}

func (in *directIn) junction(note []byte) *junction {
	if known := in.router.table.junctions.Load(); in.known != known || !bytes.Equal(note, in.note) {
		in.note, in.known = append(in.note[:0], note...), known
		in.at = in.router.table.junction(string(note))
	}
	return in.at
}

// give gives a copy to clients of this node and to edges below it, unless it is late. Large ones come on several links, and have no order.
func (in *directIn) give(d *delivery, at *junction, clients []*outlet, queue *tempQueue, to *amqp.Change, b *endpoint.Batch) {
	if at.here && at.latest != nil && !in.streams {
		latest := &at.latest[rank(d.urgency)]
		latest.mu.Lock()
		defer latest.mu.Unlock()
		if !latest.inTurnLocked(&at.since) {
			if len(clients) > 0 {
				d.lose(in.router, dropLate, 1, b)
			}
			return
		}
	}
	queued := queue.offer(d, b)
	for _, o := range clients {
		if !o.remote() && !queued || o.edge {
			o.hand(d, to, b)
		}
	}
}

// answer tells the node that sent the copy. That nobody took it is no outcome: no consumer can say so.
func (in *directIn) answer(d *delivery, v verdict, err *amqp.Error, b *endpoint.Batch) {
	if d.mark {
		in.router.marks.remove(d)
	}
	if d.settled {
		return
	}
	if v == accepted && d.pacing.on.Load() {
		in.link.Settle(d.ref, amqp.Received{}, b) // called again when pacing ends
		return
	}
	in.open.remove(d)
	if v == accepted && d.onEnqueue && d.stream == nil && !d.pacing.taken.Load() {
		in.link.Settle(d.ref, stateBuffered, b)
		return
	}
	if v == nothing {
		var state amqp.DeliveryState
		if d.passed { // nobody changes it any more
			state = notSelected
		}
		in.link.Settle(d.ref, state, b)
		return
	}
	in.link.Settle(d.ref, d.outcome(v, err), b)
}

func (in *directIn) outcomeUnknown(bool) { panic("a copy from another node is never captured") }

// arrive reads where a copy from another node goes, and prepares what goes out.
func (d *delivery) arrive(streamed bool) (to amqp.Change, note []byte, err error) {
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		return to, nil, err
	}
	to.Key = annotationTo
	foreign := false
	for notes := s.Map(amqp.SectionDeliveryAnnotations); notes.Next(); {
		switch key, _ := notes.Key().Text(); amqp.Symbol(key) {
		case annotationTo:
			to.Value = notes.Value()
		case annotationWay:
			note, _ = notes.Value().Text()
		case annotationFormat:
			foreign = true
		}
	}
	if _, ok := to.Value.Text(); !ok {
		return to, nil, amqp.Errorf(amqp.ErrCondInvalidField, "%s is missing", annotationTo)
	}
	if !foreign {
		return to, note, nil
	}
	unwrap := unwrap
	if streamed {
		unwrap = unwrapStream
	}
	format, content, wrapped, err := unwrap(&s)
	if wrapped {
		d.format, d.head, d.bare, d.behind = format, nil, content, content
	}
	return to, note, err
}
