package router

import (
	"bytes"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// MaxCaptured is the largest message that the store gets in one piece.
const MaxCaptured = 1 << 20

// publisher is a link that brings messages from a client: all to one address, or each to the one that it names (a relay). It grants
// credit up to a window, and again as messages are answered.
type publisher struct {
	router *Router
	link   *endpoint.Receiver
	only   *route         // nil: a relay
	relay  *relay         // nil: there is only one address
	edge   *edgePublisher // nil: it is a client

	expects store.AddressType // from the target's capabilities

	producer  *[16]byte // who publishes, as the link says (producer.go); nil: it does not
	container *[16]byte // ... and as its client's container-id says, once that was needed; owned by the reader goroutine

	mu       sync.Mutex
	unknown  int // messages whose outcome is not known
	ended    bool
	gone     bool           // the link is detached: addresses are given back as nothing is held for them any more
	withheld uint32         // of its window
	pressure store.Pressure // why
	pressed  time.Time      // since when
	knows    bool           // it was refused something for that

	// Of deliveries in mode second: those that are answered and not settled, and whether they then give their place in the window back; and
	// those that were settled before.
	answered map[endpoint.DeliveryRef]bool
	early    map[endpoint.DeliveryRef]struct{}

	past  past
	open  openDeliveries
	pacer pacer
}

// delivered takes a message. It runs on the reader goroutine of the client's connection.
func (p *publisher) delivered(in *endpoint.Delivery, b *endpoint.Batch) {
	d := newDelivery(p, in)
	d.expects = p.expects
	d.arrived = p.router.ticks.Load()
	if p.relay != nil && in.Settled {
		d.tag = bytes.Clone(in.Tag)
	}
	defer p.open.add(d)
	if d.stream != nil {
		p.router.incoming.add(d)
	}
	if in.Format != formatAMQP && p.relay != nil {
		d.refuse(rejected, amqp.Errorf(amqp.ErrCondNotImplemented, "a message of format %#x names no address that can be read here: publish it on a link with an address", in.Format), b)
		return
	}
	if in.Format != formatAMQP {
		if err := checkOpaque(d.msg.Bytes()); err != nil {
			d.refuse(rejected, err, b)
			return
		}
	}
	switch in.State.(type) {
	case amqp.TransactionalState, *amqp.TransactionalState:
		d.refuse(rejected, amqp.Errorf(amqp.ErrCondTransactionUnknownID, "there are no transactions here"), b)
		return
	}
	if in.Format == formatAMQP && p.edge == nil { // what an edge sends it has checked
		if err := amqp.CheckMessage(d.msg.Bytes(), d.stream == nil); err != nil {
			d.unreadable(err, b)
			return
		}
	}
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		d.unreadable(err, b)
		return
	}
	if p.edge != nil {
		if err := p.edge.read(d, &s, in.Tag); err != nil {
			d.unreadable(err, b)
			return
		}
	}
	if p.relay != nil {
		p.relays(d, &s, b)
		return
	}
	d.from = p.only
	p.only.delivered(d, &s, b)
}

// answer tells the publisher what became of a message that went nowhere (origin).
func (p *publisher) answer(d *delivery, v verdict, err *amqp.Error, b *endpoint.Batch) {
	p.tell(d, stateOf(v, err), v, true, b)
}

func (p *publisher) outcomeUnknown(bool) { panic("a message that went nowhere is never captured") }

// tell tells the publisher what became of a message, and gives it credit for another if this one had a place in its window.
func (p *publisher) tell(d *delivery, state amqp.DeliveryState, v verdict, place bool, b *endpoint.Batch) {
	p.router.metrics.outcomes[v].Inc()
	if !d.settled {
		p.open.remove(d)
		place = (p.answered == nil || p.answers(d, place)) && place // of mode second: the place is the client's until it settles
		if !p.link.Settle(d.ref, state, b) {
			p.late(d, state, b)
		}
	} else if p.relay != nil && v == rejected {
		p.reportRoutingError(d, state)
	}
	if place {
		p.link.Grant(1, b)
	}
}

// answers notes that a delivery on a link of mode second is being answered. True: the client need not settle it any more.
func (p *publisher) answers(d *delivery, place bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, settled := p.early[d.ref]
	delete(p.early, d.ref)
	if settled || !d.second {
		return true
	}
	p.answered[d.ref] = place
	return false
}

// settles: the client has settled a delivery. In mode second that is when it gives its place in the window back.
func (p *publisher) settles(ref endpoint.DeliveryRef, b *endpoint.Batch) {
	if p.answered == nil {
		return // not a link of mode second
	}
	p.mu.Lock()
	place, answered := p.answered[ref]
	if delete(p.answered, ref); !answered {
		p.early[ref] = struct{}{} // its answer is still to come, and does not matter any more
	}
	p.mu.Unlock()
	if place {
		p.link.Grant(1, b)
	}
}

// infoUnknown is in the info of the error that ends a link for that reason: how many messages it goes for.
const infoUnknown amqp.Symbol = "outcome-unknown"

// endUnknown ends the link: so every client sees an unknown outcome instead of a wrong one. A presettled message is
// only counted.
func (p *publisher) endUnknown(address string, settled bool) {
	p.router.metrics.unknown.Inc()
	if settled {
		return
	}
	p.lateUnknown(address)
	p.mu.Lock()
	p.unknown++
	n, first := p.unknown, !p.ended
	p.ended = true
	p.mu.Unlock()
	if first {
		err := amqp.Errorf(amqp.ErrCondDetachForced, "the outcome of at least %d messages to %q is unknown: the shard that keeps them can't be asked", n, address)
		err.Info = map[amqp.Symbol]any{infoUnknown: uint32(n)}
		p.link.Detach(true, err)
	}
}

// detached discards the withheld messages that are unsettled, which the client will send again. The exception is a
// client that leaves in an orderly way right after sending: it pipelines, and wants no outcome. Its messages, like all
// pre-settled ones, continue when the store admits them.
func (p *publisher) detached(orderly bool, b *endpoint.Batch) {
	var discarded []*delivery
	p.mu.Lock()
	p.ended = true
	p.gone = true
	for r := range p.routesLocked {
		var remaining []*delivery
		for _, d := range r.held {
			pipelined := orderly && p.edge == nil && d.stream == nil && p.router.ticks.Load()-d.arrived < activeTicks
			if d.settled || pipelined {
				remaining = append(remaining, d)
			} else {
				discarded = append(discarded, d)
			}
		}
		r.held = remaining
		r.letGoLocked()
	}
	p.mu.Unlock()
	for _, d := range discarded {
		d.refuse(released, nil, b)
	}
}

// watch has the window follow whether anybody is there, where each message goes to one; false: no longer.
func (p *publisher) watch(begin bool) {
	if p.only == nil {
		return
	}
	if x := p.only.address.any.Load(); x != nil {
		x.watch(p, begin)
	}
}

// routesLocked walks over the addresses that the link publishes to.
func (p *publisher) routesLocked(yield func(*route) bool) {
	if p.only != nil {
		yield(p.only)
		return
	}
	for _, r := range p.relay.routes {
		if !yield(r) {
			return
		}
	}
}
