package storeclient

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/router/common/store"
)

// notify makes all pending consumer callbacks. Only the shard's goroutine calls it.
func (s *subscription) notify() {
	for s.notifyNext() {
	}
}

// notifyNext makes the most urgent pending callback, without holding s.mu during the call. It returns false if no callback is
// due.
func (s *subscription) notifyNext() bool {
	s.mu.Lock()
	o := &s.pending
	switch {
	case s.ending.detached:
		s.mu.Unlock()
		return false
	case o.attached:
		// The consumer gets the attach response before any other callback, even if the link has already ended.
		o.attached = false
		s.attach.answered = true
		s.stopTimerLocked()
		info := s.info
		s.mu.Unlock()
		s.consumer.Attached(info)
	case o.ended != nil:
		// The link has ended, so any other pending callbacks are dropped. If the consumer has not had an attach response yet, the
		// consumer gets Refused instead of Ended.
		err := o.ended
		s.ending.detached = true // this is the last callback
		answered := s.attach.answered
		s.mu.Unlock()
		if !answered {
			s.consumer.Refused(err)
		} else {
			s.consumer.Ended(err)
		}
	case s.phase != attached || !s.attach.answered:
		// The callbacks below are only for a link that the consumer knows to be attached.
		s.mu.Unlock()
		return false
	case len(s.deliveries.waiting) > 0 && s.credit.mayDeliver() && !o.rebound:
		// Credit is checked again here, because the consumer may have lowered its credit after the leader sent the delivery. If
		// the subscription's address has changed (rebound), deliveries wait for the State callback, because the consumer must
		// authorize the new address first.
		d := s.deliveries.takeWaiting()
		d.ordinal = s.credit.delivered
		s.credit.delivered++
		d.delivered = true
		s.ackTimeout.add(d, len(s.deliveries.unacked))
		stored := s.toDelivery(d)
		s.mu.Unlock()
		s.consumer.Deliver(stored)
	case len(o.readable) > 0:
		// The tail of a large delivery has more bytes to read, or has ended, so call the function that notifies the tail's
		// reader.
		more := o.readable[0]
		o.readable = o.readable[1:]
		s.mu.Unlock()
		more()
	case len(o.settled) > 0:
		handles := o.settled
		o.settled = nil
		s.mu.Unlock()
		s.consumer.Settled(handles)
	case len(o.unconfirmed) > 0:
		// The consumer has settled these deliveries, but the leader ignored the outcomes or had already resent the messages.
		handles := o.unconfirmed
		o.unconfirmed = nil
		s.mu.Unlock()
		s.consumer.Unconfirmed(handles)
	case len(o.overdue) > 0:
		// These deliveries have exceeded the ack-timeout and are taken back; see ack_timeout.go.
		handles := o.overdue
		o.overdue = nil
		s.mu.Unlock()
		s.consumer.Overdue(handles)
	case o.state:
		state := s.currentState()
		o.state = false
		o.rebound = false
		s.mu.Unlock()
		s.consumer.State(store.SubscriptionState{
			Backlog: state.Messages, Address: state.Address, StoredAddresses: state.StoredAddresses, Properties: state.flowProperties(),
		})
	case o.drained:
		// Drained has the lowest priority of all callbacks, because the waiting deliveries must use their credit before the drain
		// consumes the remaining credit.
		o.drained = false
		limit := s.credit.requested
		s.mu.Unlock()
		s.consumer.Drained(limit)
	default:
		s.mu.Unlock()
		return false
	}
	return true
}

func (s *subscription) toDelivery(d *delivery) store.Delivery {
	m := d.msg
	st := store.Delivery{
		Handle: s.handle(d), Address: m.Address, Payload: m.Payload, DeliveryCount: m.Attempts + m.Interrupted, Redelivered: m.Redelivered,
		Annotations: m.Annotations, Time: m.Time, ArrivedAt: d.arrivedAt, Buffer: d,
	}
	if m.AgeMS > 0 {
		st.StoredAt = d.arrivedAt.Add(-time.Duration(m.AgeMS) * time.Millisecond)
	}
	if st.Stamp = m.Stamp; st.Stamp != nil {
		s.addPartitionLoss(st.Stamp)
		// Only a delivery to a forwarding rule, which passes the message to another cluster, has a stamp (the metadata for that
		// cluster). The earlier attempts went to the rule and not to an application, so they do not count.
		st.DeliveryCount = 0
	}
	st.Gap = s.gaps.report(d, s.link.sub, s.state.GapAcknowledged)
	if st.Gap != nil {
		st.Gap.Address = cmp.Or(s.state.Address, s.info.Source.Address)
		st.Gap.Shard = s.shard.id
		// When an edge router fails over, its client keeps the link, but the store sees one link end and another begin. The old
		// link's deliveries return to the backlog, where a limit can drop them like any waiting message. That can happen much
		// later, for example to messages of a low priority, so every report of the new link is affected.
		st.Gap.MayCountReceived = s.req.Reattach
	}
	if d.tail != nil {
		st.Tail = d.tail
		st.TailSize = d.tail.size
	}
	d.msg = nil // the consumer owns the payload now
	return st
}
