package forward

import (
	"bytes"
	"cmp"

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

	// The last lookup in the transit cache, since consecutive copies mostly have the same path. Owned by the
	// connection's reader goroutine.
	lastPath    []byte
	lastCache   *transitCache
	lastTransit *transit
}

// Delivered gives a copy to the local consumers and forwards it along its path. It runs on the connection's reader
// goroutine.
func (in *Inbound) Delivered(m *endpoint.Delivery, b *endpoint.Batch) {
	d := newDelivery(in, m, wire.FormatAMQP)
	d.envelope.priority = in.priority
	if m.Format != wire.FormatAMQP {
		// Between routers the format says how the copy is settled (formatOnEnqueue). The bytes are always an AMQP
		// message.
		d.routing.onEnqueue = true
		d.envelope.presettled = m.Format == formatOnEnqueueSettled
	}
	defer in.open.add(d)
	to, path, err := d.parseInbound(in.streams)
	if err != nil {
		d.rejectMalformed(err, b)
		return
	}
	if name, _ := to.Value.Text(); d.stream != nil {
		d.stream.party = partyOf(d.envelope.remoteUser, string(name))
	}
	if err := in.authorize(d, &to); err != nil {
		d.abort(rejected, in.denials.deny(in.fwd, auth.Actor{Via: auth.ViaRouter, Router: in.from}, err), b)
		return
	}
	transit := localTransit
	if path != nil {
		transit = in.transit(path)
	}
	var local *Targets
	var queue *tempQueue
	if transit.local {
		name, _ := to.Value.Text()
		// An interior router sends a copy without a path only to an anycast or temporary address. At an edge every copy
		// counts as multicast.
		multicast := path != nil || in.from == ""
		if a := in.fwd.Table.Find(string(name)); a != nil && !a.pattern {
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
			if to.Key == annotationToQueue {
				// Only wildcard subscribers get the copy of a queue's message.
				local = local.forQueue
				queue = nil
			}
		} else if q := in.fwd.Table.edgeQueueFor(string(name)); q != nil {
			// The address is a temporary one of an attached edge, which needs no entry in the table.
			edge := []*SendQueue{q}
			local = &Targets{Queues: edge, routers: edge}
		} else if multicast {
			// The address is not in the table, but a local subscriber's pattern may match it.
			local = in.fwd.Table.matchLocal(string(name))
		}
	}
	// A copy without an address is a flush marker. Its origin needs progress reports while it waits here.
	if name, _ := to.Value.Text(); len(name) == 0 && len(transit.hops) > 0 {
		d.envelope.marker = true
		in.fwd.markers.add(d, transit.hops)
	}
	if !d.source.settled {
		// The sender learns from this copy's settlement when pacing has ended here (pacing.go).
		d.pace(nil)
	}
	in.fwd.streaming.begin(d)
	in.deliverLocally(d, transit, cmp.Or(local, noTargets), queue, &to, b)
	d.sendToHops(transit.hops, &to, b)
	in.fwd.streaming.end(d)
	d.countLost(in.fwd, dropNoPath, transit.unreachable, b)
	d.Distributed(b)
}

var noTargets = &Targets{}

func (in *Inbound) transit(path []byte) *transit {
	if known := in.fwd.Table.transits.Load(); in.lastCache != known || !bytes.Equal(path, in.lastPath) {
		in.lastPath = append(in.lastPath[:0], path...)
		in.lastCache = known
		in.lastTransit = in.fwd.Table.transit(string(path))
	}
	return in.lastTransit
}

// deliverLocally gives a copy to the local clients and attached edges, unless a later copy has overtaken it. Large
// messages arrive on several links and are not ordered.
func (in *Inbound) deliverLocally(d *Delivery, transit *transit, local *Targets,
	queue *tempQueue, to *amqp.Change, b *endpoint.Batch) {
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
		local.offerToClients(d, to, b)
	}
	for _, q := range local.routers {
		// Other interior routers get their copies from the origin, and would get a duplicate from here (G5).
		if q.Edge {
			q.offerLastHop(d, to, b)
		}
	}
	if len(local.patterns) > 0 {
		local.offerToWildcardEdges(d, to, b)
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

// parseInbound scans a copy from another router, and returns its address annotation and its path, which may be nil.
func (d *Delivery) parseInbound(streamed bool) (to amqp.Change, path []byte, err error) {
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		return to, nil, err
	}
	to.Key = annotationTo
	foreign := false
	for annotations := s.Map(amqp.SectionDeliveryAnnotations); annotations.Next(); {
		switch key, _ := annotations.Key().Text(); amqp.Symbol(key) {
		case annotationTo:
			to.Value = annotations.Value()
		case annotationToQueue:
			to = amqp.Change{Key: annotationToQueue, Value: annotations.Value()}
		case annotationPath:
			path, _ = annotations.Value().Text()
		case annotationUser:
			user, _ := annotations.Value().Uint64()
			d.envelope.remoteUser = userID(user)
		case wire.AnnotationFormat:
			foreign = true
		}
	}
	if _, ok := to.Value.Text(); !ok {
		return to, nil, amqp.Errorf(amqp.ErrCondInvalidField, "annotation %s is missing", annotationTo)
	}
	if !foreign {
		return to, path, nil
	}
	// The copy wraps a message in another format, which clients must get as it was published.
	return to, path, d.content.Unwrap(&s, streamed)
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
