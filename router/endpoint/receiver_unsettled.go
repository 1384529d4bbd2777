package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// An UnsettledDelivery is a completely received delivery that was unsettled when its link ended. The peer may list it
// in its unsettled map when it reattaches (2.6.13). Settled deliveries are not remembered, so a peer that missed the
// settlement sends the message again.
type UnsettledDelivery struct {
	Tag []byte
	Ref DeliveryRef // stale, but equal to the Ref that the Handler received
	// State is the delivery's outcome, if it has one: either the sender had not settled it in rcv-settle-mode second,
	// or Settle was called after the link ended.
	State amqp.DeliveryState
	// Resumed reports that the delivery was first received on an earlier link. Handler.Resumed has been or will be
	// called for it.
	Resumed bool
}

// TakeUnsettled removes and returns the link's unsettled deliveries. Call it once, in Handler.Detached. When another
// link replaces this one, it may be called earlier, after Detach; all references to the deliveries then become stale.
// It is not for connections with Config.Internal set, which do not save deliveries.
func (r *Receiver) TakeUnsettled() []UnsettledDelivery {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !r.notified {
		r.loseDeliveriesLocked()
	}
	list := r.saved
	r.saved, r.savedTaken = nil, true
	return list
}

// snapshotLocked returns d as an UnsettledDelivery with the given state.
func (d *inDelivery) snapshotLocked(state amqp.DeliveryState) UnsettledDelivery {
	return UnsettledDelivery{Tag: append([]byte(nil), d.tag[:d.tagLen]...), Ref: DeliveryRef{d, d.gen}, State: state, Resumed: d.resumed}
}

// saveUnsettledLocked saves the complete, unsettled deliveries for TakeUnsettled.
func (r *Receiver) saveUnsettledLocked() {
	if r.session.conn.cfg.Internal || r.savedTaken {
		return
	}
	for d := r.unsettled.first; d != nil; d = d.next {
		if r.cur.in != d && !d.refused {
			r.saved = append(r.saved, d.snapshotLocked(d.outcome))
		}
	}
}

// saveLateOutcomeLocked saves for TakeUnsettled an outcome that can no longer be sent.
func (r *Receiver) saveLateOutcomeLocked(ref DeliveryRef, state amqp.DeliveryState) {
	if d := ref.d; d.gen == ref.gen && d.receiver == r && !d.hasOutcome {
		if !r.savedTaken {
			r.saved = append(r.saved, d.snapshotLocked(state))
		}
		r.untrackLocked(d)
		return
	}
	for i := range r.saved {
		if o := &r.saved[i]; o.Ref == ref && o.State == nil {
			o.State = state
			return
		}
	}
}
