package clients

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Overdue takes back deliveries because of the ack-timeout, or because an edge has lost them in a failover. Each is a failed
// attempt (3.4.5), unless it was never sent, in which case it is released.
// The store decides which of them count as failures.
//
// A revoked delivery no longer counts against the subscription's limits. The link retains it until the client sends an
// outcome, and is detached if too many accumulate.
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
	// Proton and Qpid JMS process a prefetched message even if it is settled, but then send no outcome. The consumer would
	// seem hung, and a transaction would commit without the acknowledgement. An anycast link has no ack-timeout, and its
	// client should learn that the publisher no longer waits.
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
			sub.Unseen(h) // it may still wait at the edge, and a repeated gap report is better than a lost one
		}
		d.server.metrics.overdue.Inc()
		d.reportOutcome(h, failed)
		stale[h] = true
	}
	for _, h := range handles {
		if !stale[h] {
			d.lateOutcome(h, nil) // the client never got it or has answered already, so the store must not wait for that
		}
	}
	if d.server.fwd.Subscribers.TooManyUnsettled(d.link.Conn(), deferred) {
		d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
			"%d deliveries exceeded the ack-timeout and the subscriber has still not settled them", deferred))
		return
	}
	if unsent {
		d.credit() // unsent deliveries used no credit, and the client may send no further flow
	}
}

// isAnycast reports whether the link is an edge's proxy for a consumer of a balanced or closest address.
func (d *durableLink) isAnycast() bool {
	uplink := d.server.uplink
	return uplink != nil && d.queue && uplink.IsAnycast(d.request.Source.Address)
}

// noteProgress tells the store of a disposition that asks for more time, or that comes after its time.
func (d *durableLink) noteProgress(o *endpoint.Outcome) {
	h, isStored := o.Cookie.(store.Handle)
	_, isReceived := o.State.(amqp.Received)
	switch {
	case !isStored || o.Lost:
	case isReceived && !o.Final:
		// This is the only state that decides nothing (3.4.1). More clients can send it than a flow with properties.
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
		d.lateOutcome(store.Handle{}, nil) // the delivery came through an earlier uplink
	}
	d.credit()
}
