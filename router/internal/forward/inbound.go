package forward

import (
	"cmp"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Inbound is a link on which another router sends copies of direct messages, for local consumers or for forwarding.
type Inbound struct {
	fwd      *Forwarder
	from     string // the sending router; empty at an edge
	link     *endpoint.Receiver
	streams  bool // the link carries large messages
	priority endpoint.Priority
	open     openDeliveries
	denials  denialLog

	// The last label and the last lookup in the transit cache, since consecutive copies mostly have the same ones. Owned by the
	// connection's reader goroutine.
	label       wire.Label
	lastPath    string
	lastCache   *transitCache
	lastTransit *transit
}

// Delivered gives a copy to the local consumers and forwards it along its path. It runs on the connection's reader
// goroutine.
func (in *Inbound) Delivered(m *endpoint.Delivery, b *endpoint.Batch) {
	d := newDelivery(in, m, m.Format)
	d.envelope.priority = in.priority
	defer d.endRead(&in.open)
	if err := d.parseInbound(&in.label); err != nil {
		d.rejectMalformed(err, b)
		return
	}
	name := in.label.Address
	path := in.label.Path
	if d.stream != nil {
		d.stream.party = partyOf(d.envelope.remoteUser, name)
	}
	if err := in.authorize(d); err != nil {
		d.abort(rejected, in.denials.deny(in.fwd, auth.Actor{Via: auth.ViaRouter, Router: in.from}, err), b)
		return
	}
	transit := localTransit
	if path != noPath {
		transit = in.transit(path)
	}
	var local *Targets
	var queue *tempQueue
	if transit.local {
		// An interior router sends a copy without a path only to an anycast or temporary address. At an edge every copy
		// counts as multicast.
		multicast := path != noPath || in.from == ""
		if a := in.fwd.Table.Find(name); a != nil && !a.pattern {
			switch x := a.Balancer(); {
			case multicast || a.tempOwner != "":
				// The copy goes to the address's targets below.
			case x != nil:
				// The sender has chosen this router for an anycast message, and waits for the consumer's outcome.
				d.routing.onEnqueue = false
				x.OfferRemote(in.from, d, b)
				return
			default: // the sender treats the address as anycast but this router does not yet, and would multicast it
				d.abort(noReceiver, nil, b)
				return
			}
			local = a.Targets()
			queue = a.queue.Load()
			if d.routing.toQueue() {
				// Only wildcard subscribers get the copy of a queue's message.
				local = local.forQueue
				queue = nil
			}
		} else if q := in.fwd.Table.edgeQueueFor(name); q != nil {
			// The address is a temporary one of an attached edge, which needs no entry in the table.
			edge := []*SendQueue{q}
			local = &Targets{Queues: edge, routers: edge}
		} else if multicast {
			// The address is not in the table, but a local subscriber's pattern may match it.
			local = in.fwd.Table.matchLocal(name)
		}
	}
	// A copy without an address is a flush marker. Its origin needs progress reports while it waits here.
	if name == "" && len(transit.hops) > 0 {
		d.envelope.marker = true
		in.fwd.markers.add(d, transit.hops)
	}
	if !d.source.settled {
		// The sender learns from this copy's settlement when pacing has ended here (pacing.go).
		d.pace(nil)
	}
	in.fwd.streaming.begin(d)
	in.deliverLocally(d, transit, cmp.Or(local, noTargets), queue, b)
	d.sendToHops(transit.hops, b)
	in.fwd.streaming.end(d)
	d.countLost(in.fwd, dropNoPath, transit.unreachable, b)
	d.Distributed(b)
	d.pins.passedThrough = true
}

var noTargets = &Targets{}

func (in *Inbound) transit(path string) *transit {
	if known := in.fwd.Table.transits.Load(); in.lastCache != known || path != in.lastPath {
		in.lastPath = path
		in.lastCache = known
		in.lastTransit = in.fwd.Table.transit(path)
	}
	return in.lastTransit
}

// deliverLocally gives a copy to the local clients and attached edges, unless a later copy has overtaken it. Large
// messages arrive on several links and are not ordered.
func (in *Inbound) deliverLocally(d *Delivery, transit *transit, local *Targets, queue *tempQueue, b *endpoint.Batch) {
	if transit.local && transit.guards != nil && !in.streams {
		guard := &transit.guards[priorityIndex(d.envelope.priority)]
		guard.mu.Lock()
		defer guard.mu.Unlock()
		if !guard.admitLocked(&transit.epoch) {
			// A copy from a newer path has arrived first, so this one would be out of order (G3). It counts as lost
			// only if it had a receiver here.
			if len(local.Queues)+len(local.patterns) > 0 {
				d.countLost(in.fwd, dropLate, 1, b)
			}
			return
		}
	}
	// queue is nil unless the address has a temporary queue. If that takes the message, it serves the clients.
	if queued := queue.offer(d, b); !queued {
		local.offerToClients(d, b)
	}
	for _, q := range local.routers {
		// Other interior routers get their copies from the origin, and would get a duplicate from here (G5).
		if q.Edge {
			q.offerLastHop(d, b)
		}
	}
	if len(local.patterns) > 0 {
		local.offerToWildcardEdges(d, b)
	}
}

// settle implements origin. If there was no receiver it settles without a state, or with notSelected if a selector did
// not match. That keeps "no receiver" apart from a consumer's outcome.
func (in *Inbound) settle(d *Delivery, v outcomeKind, err *amqp.Error, b *endpoint.Batch) {
	if d.envelope.marker {
		in.fwd.markers.remove(d)
	}
	if d.source.settled {
		return
	}
	if v == accepted && d.pacing.on.Load() {
		// The copy is queued, so the publisher can be answered. It stays unsettled to keep the publisher's credit.
		in.link.Settle(d.source.ref, amqp.Received{}, b) // called again when pacing ends
		return
	}
	in.open.remove(d)
	if v == accepted && d.routing.onEnqueue && d.stream == nil && !d.pacing.taken.Load() {
		// No subscriber here has taken the copy. Accepted would end the pacing for the subscribers at other routers.
		in.link.Settle(d.source.ref, wire.StateBuffered, b)
		return
	}
	if v == noReceiver {
		var state amqp.DeliveryState
		if d.outcome.filtered { // read without d.mu, because it is no longer written
			state = notSelected
		}
		in.link.Settle(d.source.ref, state, b)
		return
	}
	in.link.Settle(d.source.ref, d.finalState(v, err), b)
}

func (in *Inbound) outcomeUnknown(bool) { panic("forward: a copy from another router is never stored") }

// aborted implements origin. The message's credit was returned when it began to arrive.
func (in *Inbound) aborted(d *Delivery, _ *endpoint.Batch) { in.open.remove(d) }

// SenderSettled handles a copy that the sending router has settled.
func (in *Inbound) SenderSettled(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	switch d := in.open.find(ref); {
	case d == nil:
		// This router has settled the copy already.
	case d.routing.onEnqueue:
		// The sender settles a paced copy when a subscriber elsewhere has taken the message.
		d.markTaken(b)
	default:
		// The publisher has settled an end-to-end message (abandon.go).
		d.abandon(abandonmentOf(state), b)
	}
}

// parseInbound decodes the label of a copy from another router into label, applies it to d, and scans the message.
func (d *Delivery) parseInbound(label *wire.Label) error {
	if format := d.content.Format(); format != wire.FormatLabeled {
		return fmt.Errorf("a copy between routers has the message-format %#x instead of %#x", format, wire.FormatLabeled)
	}
	if err := d.content.RemoveLabel(label); err != nil {
		return err
	}
	d.routing.address = label.Address
	d.routing.admitted(label.ToQueue)
	d.envelope.remoteUser = userID(label.User)
	if label.OnEnqueue {
		// Pacing decides the settled flag of such a copy, so only the label tells how the publisher sent it.
		d.routing.onEnqueue = true
		d.envelope.presettled = label.Presettled
	}
	var s amqp.Sections
	return d.scan(&s)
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
