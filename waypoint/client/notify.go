package client

import (
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// tell makes the calls that are owed to the consumer. It is called by the shard's goroutine only.
func (s *Subscription) tell() {
	for s.tellNext() {
	}
}

// tellNext makes one call, without the lock.
func (s *Subscription) tellNext() bool {
	s.mu.Lock()
	o := &s.owed
	switch {
	case s.detached:
		s.mu.Unlock()
		return false
	case o.attached:
		o.attached = false
		s.greeted = true
		s.stopTimerLocked()
		info := s.info
		s.mu.Unlock()
		s.consumer.Attached(info)
	case o.ended != nil:
		err := o.ended
		s.detached = true // no call after it
		greeted := s.greeted
		s.mu.Unlock()
		if !greeted {
			s.consumer.Refused(err)
		} else {
			s.consumer.Ended(err)
		}
	case s.phase != attached || !s.greeted:
		s.mu.Unlock()
		return false
	case len(s.waiting) > 0 && s.begun < s.limit:
		d := s.waiting[0]
		s.waiting[0] = nil
		s.waiting = s.waiting[1:]
		s.begun++
		d.told = true
		s.watch(d)
		stored := s.stored(d)
		s.mu.Unlock()
		s.consumer.Deliver(stored)
	case len(o.more) > 0:
		more := o.more[0]
		o.more = o.more[1:]
		s.mu.Unlock()
		more()
	case len(o.settled) > 0:
		handles := o.settled
		o.settled = nil
		s.mu.Unlock()
		s.consumer.Settled(handles)
	case len(o.overdue) > 0:
		handles := o.overdue
		o.overdue = nil
		s.mu.Unlock()
		s.consumer.Overdue(handles)
	case o.state:
		state := s.stateNow()
		o.state = false
		s.mu.Unlock()
		s.consumer.State(store.SubscriptionState{Backlog: state.Messages, Properties: state.FlowProperties()})
	case o.drained:
		o.drained = false
		s.mu.Unlock()
		s.consumer.Drained()
	default:
		s.mu.Unlock()
		return false
	}
	return true
}

func (s *Subscription) stored(d *delivery) store.Delivery {
	m := d.msg
	st := store.Delivery{
		Handle: s.handle(d), Address: m.Address, Payload: m.Payload, DeliveryCount: m.Attempts + m.Interrupted, Redelivered: m.Redelivered,
		Annotations: m.Annotations, StoredAt: d.since, Buffer: d,
	}
	if m.Gap != nil {
		st.Gap = &store.GapReport{Gap: *m.Gap, Address: m.Address, Shard: s.shard.id}
	}
	if d.rest != nil {
		st.Tail, st.TailSize = d.rest, d.rest.size
	}
	s.sayMissed(&st)
	// What is kept for the outcome needs no bytes: those are the consumer's now.
	d.msg = &rpc.Deliver{Seq: m.Seq, Attempts: m.Attempts}
	return st
}
