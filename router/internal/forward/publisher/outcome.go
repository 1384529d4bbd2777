package publisher

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// This file answers the sender of a message. It turns the message's result inside the router (delivery.Result) into an AMQP
// outcome, and returns the message's credit to the link, which is called a refund. doc.go defines sender, route and stream.

// Settle implements delivery.Origin. It receives the result of the message.
func (m *message) Settle(result delivery.Result, b *endpoint.Batch) {
	p, r := m.publisher, m.route
	switch {
	case m.posted:
		m.settleCommitted(result.Kind, b)
	case result.Kind == delivery.Aborted:
		m.aborted(b)
	case result.Kind == delivery.Unknown:
		r.releaseSlot()
		p.endUnknown(r.address.Name)
	case r == nil:
		p.recordRefusal(m.refusedAddress, result.Err)
		p.sendOutcome(m, result.State(), result.Kind, true, b)
	default:
		r.settle(m, &result, b)
	}
	if !result.OriginShared {
		m.release()
	}
}

// aborted returns the credit of a stream that the sender has aborted.
func (m *message) aborted(b *endpoint.Batch) {
	p := m.publisher
	p.mu.Lock()
	delete(p.settledEarly, m.ref)
	p.mu.Unlock()
	if m.route == nil || m.route.releaseSlot() {
		p.link.Grant(1, b)
	}
	if m.route != nil {
		m.route.largeDone(m)
	}
}

// settle applies the address's policy to the result of a message, and answers the sender.
func (r *route) settle(m *message, result *delivery.Result, b *endpoint.Batch) {
	rejectedByReceiver := result.Kind == delivery.Rejected && !result.Decided
	if m.noQuorum != nil && result.Kind == delivery.NoReceiver {
		// The store has no quorum, and the message was let through only because the address had a non-durable subscriber
		// (admitPartitioned). No subscriber got a copy after all, so reject the message.
		result.Kind = delivery.Rejected
		result.Err = m.noQuorum
	}
	if r.p.sender.mergesOutcomes {
		// The sender is an edge, which may have receivers of its own. So only the edge can tell whether the message had no
		// receiver at all, and the edge applies the policy for that case.
		r.p.sendOutcome(m, r.outcomeForEdge(m, result), result.Kind, r.releaseSlot(), b)
		return
	}
	if r.skipsUnsentAtUplink(m, result) {
		result.Kind = delivery.NoReceiver
		result.Err = nil
	}
	if r.closesInsteadOfRejecting(m, result) {
		r.p.closeConnection(result.Err)
		r.releaseSlot()
		return
	}
	state, kind := result.State(), result.Kind
	if kind == delivery.NoReceiver {
		for range m.Messages() {
			r.countUnrouted()
		}
		// The policy setting "unrouted" can accept a message that has no receiver. It does not apply to temporary, balanced and
		// closest addresses.
		isTopic := !r.address.IsTemporary() && r.address.Balancer() == nil
		if r.isRejectedAsUnrouted(m, result) {
			result.Kind, result.Err = delivery.Rejected, errUnrouted(r.address.Name)
			state, kind = result.State(), result.Kind
		} else if isTopic && r.p.manager.store.Unrouted(r.address.Name) != store.UnroutedRelease {
			state = amqp.Accepted{}
		}
	}
	isLostReply := r.address.IsTemporary() && (kind == delivery.NoReceiver || kind == delivery.Released)
	if isLostReply && r.p.acceptsLostReplies {
		state = amqp.Accepted{}
	}
	if kind != delivery.Accepted {
		// brokerOutcome changes the outcome only for a message that comes from, or goes to, an external broker.
		state, kind = r.brokerOutcome(result, state)
	}
	if _, isAccepted := state.(amqp.Accepted); isAccepted && kind == delivery.NoReceiver && r.p.sender.reportsDiscards {
		state = wire.StateDiscarded
	}
	// Record a refusal for operators (Manager.Refused), unless a receiver rejected the message. A receiver's error comes from the
	// application, and may quote the message.
	if _, err := delivery.KindOf(state); !rejectedByReceiver {
		r.p.recordRefusal(r.address.Name, err)
	}
	r.p.sendOutcome(m, state, kind, r.releaseSlot(), b)
}

// Settled handles a delivery that the client has settled. It runs on the connection's reader goroutine.
func (p *Publisher) Settled(ref endpoint.DeliveryRef, state amqp.DeliveryState, b *endpoint.Batch) {
	p.clientSettled(ref, b)
	if d := p.open.Find(ref); d != nil {
		// d.Origin returns nil if the outcome has been sent since Find, and there is then nothing to abandon.
		if m, waits := d.Origin().(*message); waits {
			m.abandon(delivery.AbandonmentOf(state), b)
		}
	}
}

// abandon handles a message that the sender has settled before getting an outcome.
func (m *message) abandon(how delivery.Abandonment, b *endpoint.Batch) {
	p, r := m.publisher, m.route
	// If a client settles a message that is over about a second old, assume that the client has timed out, and cancel the
	// message. There are two exceptions:
	//   - A streamed message may be settled by its last transfer, long after its first.
	//   - An edge (mergesOutcomes) has already decided whether its client timed out.
	if !m.IsStream() && !p.sender.mergesOutcomes && !m.isRecent() {
		how = delivery.Canceled
	}
	m.Abandon(how, b)
	if r == nil {
		return
	}
	if uplink := p.manager.uplink; uplink != nil {
		// This router is an edge, and may have passed the message on. Tell the interior router, so that it settles its copies
		// too.
		uplink.Abandon(r.address.Name, m.user, m, how)
	}
	if how != delivery.Canceled {
		return
	}
	// A canceled message is discarded if it still waits for a consumer of a balanced or closest address, or for the store to
	// admit it.
	if x := r.address.Balancer(); x != nil {
		x.Discard(m.Delivery, b)
	}
	r.refuseBlocked(delivery.Released, nil, func(other *message) bool { return other == m })
}

// sendOutcome sends the outcome of a message to the client. If refund is set, the message's credit is returned too.
func (p *Publisher) sendOutcome(m *message, state amqp.DeliveryState, kind delivery.Kind, refund bool, b *endpoint.Batch) {
	p.manager.metrics.outcomes[kind].Add(float64(m.Messages()))
	if kind != delivery.Accepted {
		p.calls.Failed(m.CallPart)
	}
	sent := state
	if m.posting != nil {
		// The outcome of a transaction's message is wrapped in a transactional state (4.4.1).
		sent = m.posting.outcome(state)
	}
	if !m.IsSettled() {
		// In receiver settle mode second, the credit returns only when the client settles. p.awaiting is nil in mode first.
		refund = (p.awaiting == nil || p.awaitSettlement(m, refund)) && refund
		p.link.Settle(m.ref, sent, b)
	}
	// reportRoutingError may detach the link. Skip it for an edge's link, which serves all clients of the edge, and must not end
	// because of one message.
	if kind == delivery.Rejected && !p.sender.sharesLink {
		p.reportRoutingError(m, state)
	}
	if refund {
		p.link.Grant(uint32(m.Messages()), b)
	}
}

// awaitSettlement delays the refund on a link in receiver settle mode second, where the client settles a delivery after getting
// its outcome. It returns true if there is nothing to wait for. Otherwise it returns false, and leaves the refund to
// clientSettled.
func (p *Publisher) awaitSettlement(m *message, refund bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, settled := p.settledEarly[m.ref]
	delete(p.settledEarly, m.ref)
	if settled || !m.settleSecond {
		return true
	}
	p.awaiting[m.ref] = refund
	return false
}

// clientSettled records that the client has settled a delivery. In receiver settle mode second, that returns the delivery's
// credit.
func (p *Publisher) clientSettled(ref endpoint.DeliveryRef, b *endpoint.Batch) {
	if p.awaiting == nil {
		return // In receiver settle mode first, the credit does not depend on the client's settlement.
	}
	p.mu.Lock()
	refund, answered := p.awaiting[ref]
	delete(p.awaiting, ref)
	if !answered {
		p.settledEarly[ref] = struct{}{} // The client settled before the outcome, so awaitSettlement must not wait for the client.
	}
	p.mu.Unlock()
	if refund {
		p.link.Grant(1, b)
	}
}

// endUnknown ends the connection or the link because a message's outcome is unknown. AMQP has no outcome for "unknown", and any
// other outcome might be wrong.
func (p *Publisher) endUnknown(address string) {
	p.mu.Lock()
	first := !p.ended
	p.ended = true
	p.mu.Unlock()
	if !first {
		return
	}
	err := amqp.Errorf(amqp.ErrCondDetachForced,
		"the outcome of at least one message to %q is unknown: its shard cannot be reached, or an edge lost its uplink", address)
	err.Info = map[amqp.Symbol]any{wire.InfoOutcomeUnknown: uint32(1)}
	if p.outage.waits && !p.manager.store.RejectsInOutage(address) {
		p.closeConnection(err)
	} else {
		p.link.Detach(true, err)
	}
}

// countUnrouted records that a client's message had no receiver.
func (r *route) countUnrouted() {
	r.p.manager.metrics.unrouted.Inc()
	address, _ := model.CutWaypointOutput(r.address.Name)
	r.p.manager.Unrouted.Add(naming.UserOf(r.p.link.Conn()), naming.ListingName(address), r.p.containerID, "", time.Now())
}
