package clients

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Overdue revokes deliveries, that is, takes them back from the consumer while the link stays attached. The caller depends on the
// kind of router:
//   - On an interior router, the store calls Overdue for deliveries that the consumer has not acknowledged within the
//     ack-timeout.
//   - On an edge router, package edge stands in for the store. It calls Overdue when the interior router has revoked the
//     deliveries, or when the edge has lost them in a failover.
//
// A delivery that was sent is reported to the store as a failed attempt (AMQP 3.4.5), and the store decides whether to count the
// failure. A delivery that was never sent is released.
//
// A revoked delivery no longer counts against the subscription's limits. The link retains the delivery until the client sends an
// outcome, and is detached if too many revoked deliveries accumulate.
func (d *durableLink) Overdue(handles []store.Handle) {
	undecided, transactional := d.txns.Overdue(d.link, handles)
	late := make(map[store.Handle]struct{}, len(undecided))
	for _, h := range undecided {
		late[h] = struct{}{}
	}
	isOverdue := func(cookie any) bool {
		h, ok := cookie.(store.Handle)
		_, overdue := late[h]
		return ok && overdue
	}
	d.mu.Lock()
	d.waiting = slices.DeleteFunc(d.waiting, func(m store.Delivery) bool {
		if !isOverdue(m.Handle) {
			return false
		}
		releaseUnseen(d.sub, m.Handle)
		m.Discard()
		return true
	})
	d.mu.Unlock()
	failed, unsent := amqp.Modified{DeliveryFailed: true}, false
	// Leave a revoked delivery unsettled until the client sends its outcome. If the router settled first, the client libraries
	// Proton and Qpid JMS would still process the prefetched message, but would send no outcome. The consumer would seem hung,
	// and a transaction would commit without the acknowledgment.
	//
	// The exception is an anycast address (distribution balanced or closest), which sends each message to one consumer without
	// storing it. Such an address has no ack-timeout, so its deliveries get here only when the edge has lost them in a failover,
	// or the interior router has taken them back. Unless a transaction is involved, settle them immediately, so that the client
	// learns that the publisher is no longer waiting.
	awaitOutcome := transactional || !d.isAnycast()
	revoked, deferred := d.link.Revoke(isOverdue, failed, awaitOutcome, nil)
	stale := make(map[store.Handle]bool, len(revoked))
	for _, x := range revoked {
		h, sub := x.Cookie.(store.Handle), d.subscription()
		if !x.Sent {
			releaseUnseen(sub, h)
			unsent = true
			continue
		}
		if d.edge != nil && sub != nil {
			// The edge may not have passed the delivery on to its client. If the delivery carried a gap report (a notice of
			// dropped messages), have the store repeat the report with another delivery.
			sub.Unseen(h)
		}
		d.server.metrics.overdue.Inc()
		d.reportOutcome(h, failed)
		stale[h] = true
	}
	for _, h := range handles {
		if !stale[h] {
			// The client never received the delivery or has already answered, so the store must not wait for a late outcome.
			d.lateOutcome(h, nil)
		}
	}
	if d.server.fwd.Subscribers.TooManyUnsettled(d.link.Conn(), deferred) {
		d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
			"%d deliveries exceeded the ack-timeout and the subscriber has still not settled them", deferred))
		return
	}
	if unsent {
		d.credit() // Report the credit that the unsent deliveries did not use, because the client may send no further flow.
	}
}

// isAnycast reports whether the link is an edge's proxy for a consumer of a balanced or closest address.
func (d *durableLink) isAnycast() bool {
	uplink := d.server.uplink
	return uplink != nil && d.queue && uplink.IsAnycast(d.request.Source.Address)
}

// noteProgress reports to the store a disposition that extends the ack-timeout, or that arrives after the delivery was revoked.
func (d *durableLink) noteProgress(o *endpoint.Outcome) {
	h, isStored := o.Cookie.(store.Handle)
	_, isReceived := o.State.(amqp.Received)
	switch {
	case !isStored || o.Lost:
	case isReceived && !o.Final:
		// The client asks for more time, so extend the ack-timeout. AMQP defines no such request. The state "received" serves as
		// one because it is not an outcome (3.4.1), and so leaves the delivery undecided. A custom property in a flow frame could
		// also carry the request, but fewer clients can send flow properties.
		if sub := d.subscription(); sub != nil {
			sub.Extend(h)
		}
	case o.Revoked:
		d.lateOutcome(h, o.State)
	}
}

func (d *durableLink) lateOutcome(h store.Handle, state amqp.DeliveryState) {
	if sub := d.subscription(); sub != nil {
		sub.LateOutcome(h, state)
	}
}

// flow handles a flow from the client or its edge.
func (d *durableLink) flow() {
	if d.edge != nil && d.link.ReceivedFlowProperties()[wire.PropEdgeLateOutcome] != nil {
		// The edge reports that its client has answered a revoked delivery. That delivery was sent over an earlier connection of
		// the edge, so this link has no handle for it.
		d.lateOutcome(store.Handle{}, nil)
	}
	d.credit()
}
