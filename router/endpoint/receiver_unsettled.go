package endpoint

import "github.com/posthouse/posthouse/router/amqp"

// UnsettledDelivery is an incoming delivery that was in whole and not settled when its link was gone: a peer that attaches the link again names it in its
// unsettled map (2.6.13). What was settled is forgotten at once, though the peer may not have read that: then it sends the message again.
type UnsettledDelivery struct {
	Tag []byte
	Ref DeliveryRef // void, but still what the handler knows it by
	// State is its outcome, if there is one: in mode ReceiverSecond the sender has not settled it, or Settle came when the link was gone.
	State amqp.DeliveryState
	// Resumed: it had come on an earlier link, and Handler.Resumed tells, or will tell, of it.
	Resumed bool
}

// TakeUnsettled takes from the receiver what it knows of its deliveries. It is to be called in Handler.Detached; or before that, behind Detach, for a link
// whose place is another's from now on: then all that is not settled is lost to it, as if it were gone.
func (r *Receiver) TakeUnsettled() []UnsettledDelivery {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !r.told {
		r.loseDeliveriesLocked()
	}
	list := r.remains
	r.remains, r.over = nil, true
	return list
}

// openLocked is a delivery as Remains tells of it.
func (d *inDelivery) openLocked(state amqp.DeliveryState) UnsettledDelivery {
	return UnsettledDelivery{Tag: append([]byte(nil), d.tag[:d.tagLen]...), Ref: DeliveryRef{d, d.gen}, State: state, Resumed: d.resumed}
}

// keepOpenLocked notes what is in whole and not settled.
func (r *Receiver) keepOpenLocked() {
	if r.session.conn.cfg.Internal || r.over {
		return
	}
	for d := r.unsettled.first; d != nil; d = d.next {
		if r.cur.in != d && !d.refused {
			r.remains = append(r.remains, d.openLocked(d.outcome))
		}
	}
}

// lateLocked notes an outcome that can't be told any more, for Remains.
func (r *Receiver) lateLocked(ref DeliveryRef, state amqp.DeliveryState) {
	if d := ref.d; d.gen == ref.gen && d.receiver == r && !d.answered {
		if !r.over {
			r.remains = append(r.remains, d.openLocked(state))
		}
		r.forgetLocked(d)
		return
	}
	for i := range r.remains {
		if o := &r.remains[i]; o.Ref == ref && o.State == nil {
			o.State = state
			return
		}
	}
}
