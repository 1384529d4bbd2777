package router

import (
	"slices"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// Overdue takes back what the client has had for longer than its subscription allows: the attempt has failed (3.4.5 has this very case). What never got
// to the client is released.
//
// What was taken back counts to no limit of the subscription any more. In mode first nothing is left of it here; in mode second a record is, until the client
// says something, and one who never does loses the link, as it would get no more if it were a direct one.
func (d *durableLink) Overdue(handles []store.Handle) {
	late := make(map[store.Handle]struct{}, len(handles))
	for _, h := range handles {
		late[h] = struct{}{}
	}
	is := func(cookie any) bool {
		h, ok := cookie.(store.Handle)
		_, overdue := late[h]
		return ok && overdue
	}
	d.mu.Lock()
	d.waiting = slices.DeleteFunc(d.waiting, func(m store.Delivery) bool {
		if !is(m.Handle) {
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
	list, owed := d.link.Revoke(is, failed, d.edge != nil, nil)
	for _, x := range list {
		if x.Sent {
			d.router.metrics.overdue.Inc()
			d.reportOutcome(x.Cookie.(store.Handle), failed)
		} else {
			d.reportOutcome(x.Cookie.(store.Handle), amqp.Released{})
			unsent = true
		}
	}
	if d.router.fwd.TooManyUnsettled(owed) {
		d.link.ForceDetach(amqp.Errorf(amqp.ErrCondDetachForced, "%d deliveries were taken back, unsettled for the ack-timeout, and have no outcome from the subscriber yet", owed))
		return
	}
	if unsent {
		d.credit() // what did not go out took none of the client's, who may have nothing to say until more comes
	}
}
