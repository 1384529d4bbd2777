package forward

import (
	"bytes"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Inbound is the link on which copies of direct messages come in from another node: for clients of this one, and for nodes that are reached by it.
type Inbound struct {
	fwd      *Forwarder
	from     string // the sending router; empty at an edge
	link     *endpoint.Receiver
	streams  bool // it is for those that are streamed
	priority endpoint.Priority
	open     openDeliveries

	// Of the last copy: the next one is mostly for the same nodes. Owned by the connection's reader goroutine.
	lastPath    []byte
	lastCache   *transitCache
	lastTransit *transit
}

func (in *Inbound) Delivered(m *endpoint.Delivery, b *endpoint.Batch) {
	d := newDelivery(in, m)
	d.priority, d.format = in.priority, wire.FormatAMQP
	if m.Format != wire.FormatAMQP {
		d.onEnqueue, d.presettled = true, m.Format == formatOnEnqueueSettled
	}
	defer in.open.add(d)
	to, note, err := d.parseInbound(in.streams)
	if err != nil {
		d.rejectMalformed(err, b)
		return
	}
	at := localTransit
	if note != nil {
		at = in.transit(note)
	}
	var clients []*SendQueue
	var queue *tempQueue
	if at.local {
		name, _ := to.Value.Text()
		if a := in.fwd.Table.Find(string(name)); a != nil {
			switch x := a.Balancer(); {
			case note != nil || a.tempOwner != "" || in.from == "":
			case x != nil:
				d.onEnqueue = false
				x.OfferRemote(in.from, d, b)
				return
			default: // it is for one, which this node has not heard yet: it would give it to all
				d.abort(noReceiver, nil, b)
				return
			}
			clients, queue = a.Targets().Queues, a.queue.Load()
		} else if o := in.fwd.Table.edgeQueueFor(string(name)); o != nil {
			clients = []*SendQueue{o}
		}
	}
	if name, _ := to.Value.Text(); len(name) == 0 && len(at.hops) > 0 {
		d.marker = true
		in.fwd.markers.add(d, at.hops)
	}
	if !d.settled {
		d.pace(nil)
	}
	in.fwd.streaming.begin(d)
	in.deliverLocally(d, at, clients, queue, &to, b)
	d.sendToHops(at.hops, &to, b)
	in.fwd.streaming.end(d)
	d.countLost(in.fwd, dropNoPath, at.unreachable, b)
	d.Distributed(b)
}

func (in *Inbound) transit(note []byte) *transit {
	if known := in.fwd.Table.transits.Load(); in.lastCache != known || !bytes.Equal(note, in.lastPath) {
		in.lastPath, in.lastCache = append(in.lastPath[:0], note...), known
		in.lastTransit = in.fwd.Table.transit(string(note))
	}
	return in.lastTransit
}

// deliverLocally gives a copy to clients of this node and to edges below it, unless it is late. Large ones come on several links, and have no order.
func (in *Inbound) deliverLocally(d *Delivery, at *transit, clients []*SendQueue, queue *tempQueue, to *amqp.Change, b *endpoint.Batch) {
	if at.local && at.guards != nil && !in.streams {
		latest := &at.guards[priorityIndex(d.priority)]
		latest.mu.Lock()
		defer latest.mu.Unlock()
		if !latest.admitLocked(&at.epoch) {
			if len(clients) > 0 {
				d.countLost(in.fwd, dropLate, 1, b)
			}
			return
		}
	}
	queued := queue.offer(d, b)
	for _, o := range clients {
		if !o.Remote() && !queued || o.Edge {
			o.offerLastHop(d, to, b)
		}
	}
}

// settle tells the node that sent the copy. That nobody took it is no outcome: no consumer can say so.
func (in *Inbound) settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	if d.marker {
		in.fwd.markers.remove(d)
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
		in.link.Settle(d.ref, wire.StateBuffered, b)
		return
	}
	if v == noReceiver {
		var state amqp.DeliveryState
		if d.filtered { // nobody changes it any more
			state = notSelected
		}
		in.link.Settle(d.ref, state, b)
		return
	}
	in.link.Settle(d.ref, d.outcome(v, err), b)
}

func (in *Inbound) outcomeUnknown(bool) { panic("a copy from another node is never captured") }

func (in *Inbound) aborted(d *Delivery, _ *endpoint.Batch) { in.open.remove(d) } // it has got its credit at the beginning

// SenderSettled handles a copy that the sending node has settled.
func (in *Inbound) SenderSettled(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	switch d := in.open.find(ref); {
	case d == nil:
	case d.onEnqueue:
		d.markTaken(b)
	default:
		d.abandon(abandonmentOf(state), b)
	}
}

// parseInbound reads where a copy from another node goes, and prepares what goes out.
func (d *Delivery) parseInbound(streamed bool) (to amqp.Change, note []byte, err error) {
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
		case annotationPath:
			note, _ = notes.Value().Text()
		case wire.AnnotationFormat:
			foreign = true
		}
	}
	if _, ok := to.Value.Text(); !ok {
		return to, nil, amqp.Errorf(amqp.ErrCondInvalidField, "%s is missing", annotationTo)
	}
	if !foreign {
		return to, note, nil
	}
	unwrap := wire.Unwrap
	if streamed {
		unwrap = wire.UnwrapStream
	}
	format, content, wrapped, err := unwrap(&s)
	if wrapped {
		d.format, d.head, d.bare, d.body = format, nil, content, content
	}
	return to, note, err
}

// NewInbound returns the state of a link on which the router named from sends copies of one priority. from is empty if
// the sender is this edge's interior router.
func (f *Forwarder) NewInbound(link *endpoint.Receiver, from string, priority endpoint.Priority) *Inbound {
	return &Inbound{fwd: f, from: from, link: link, priority: priority}
}

// NewStreamInbound is like NewInbound, for a link that carries large messages.
func (f *Forwarder) NewStreamInbound(link *endpoint.Receiver, from string) *Inbound {
	link.SetStreamThreshold(MaxInline)
	return &Inbound{fwd: f, from: from, link: link, streams: true}
}

// IsStream reports whether the link carries large messages.
func (in *Inbound) IsStream() bool { return in.streams }
