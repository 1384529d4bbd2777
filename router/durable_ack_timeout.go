package router

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Overdue revokes deliveries that the client has not settled within the ack timeout, or that an edge has lost in
// a failover. Each counts as a failed attempt (3.4.5), unless it was never sent, in which case it is released.
//
// A revoked delivery no longer counts against the subscription's limits. In rcv-settle-mode second, and on a connection
// with transactions, the link retains it until the client sends an outcome, and is detached if too many accumulate.
func (d *durableLink) Overdue(handles []store.Handle) {
	handles, transactional := d.txns.Overdue(d.link, handles)
	late := make(map[store.Handle]struct{}, len(handles))
	for _, h := range handles {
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
		if d.sub != nil {
			d.sub.Outcome(m.Handle, amqp.Released{})
		}
		m.Discard()
		return true
	})
	d.mu.Unlock()
	failed, unsent := amqp.Modified{DeliveryFailed: true}, false
	mode := endpoint.SettleUnlessHeld
	switch {
	case d.edge != nil:
		mode = endpoint.SettleNow
	case transactional:
		// Qpid JMS processes a prefetched message even if it is settled, and then commits without acknowledging it.
		mode = endpoint.SettleOnOutcome
	}
	revoked, deferred := d.link.Revoke(isOverdue, failed, mode, nil)
	for _, x := range revoked {
		if x.Sent {
			d.router.metrics.overdue.Inc()
			d.reportOutcome(x.Cookie.(store.Handle), failed)
		} else {
			d.reportOutcome(x.Cookie.(store.Handle), amqp.Released{})
			unsent = true
		}
	}
	if d.router.fwd.TooManyUnsettled(d.link.Conn(), deferred) {
		d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced,
			"%d deliveries exceeded the ack-timeout and the subscriber has still not settled them", deferred))
		return
	}
	if unsent {
		d.credit() // unsent deliveries used no credit, and the client may send no further flow
	}
}
