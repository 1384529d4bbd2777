package edge

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// How links on durable subscriptions end, and make way for others, when there may be no node above to hear of that.

// register notes a link, and returns the one that has had its subscription. Who looks a subscription up leaves it to whoever has it.
func (u *Uplink) register(x *subscription) (before *subscription) {
	who := wire.SubscriptionID(&x.request)
	u.mu.Lock()
	before = u.holders[who]
	u.mu.Unlock()
	takes := !x.request.Queue && (before == nil || !x.request.Lookup && !x.misaddressed(before) || before.isEnding())
	u.mu.Lock()
	defer u.mu.Unlock()
	u.subs[x] = struct{}{}
	if !takes {
		return nil
	}
	before = u.holders[who]
	x.previous, u.holders[who] = before, x
	return before
}

// misaddressed reports whether x uses the posthouse:subscription name of an attached link with another address. The
// interior router will refuse x, so x must not steal the subscription from that link.
func (x *subscription) misaddressed(holder *subscription) bool {
	_, named := x.request.Properties[wire.PropSubscription]
	return named && holder.request.Source != nil && holder.request.Source.Address != x.request.Source.Address
}

// isEnding tells whether the client's link has ended.
func (x *subscription) isEnding() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.ending != nil || x.closed
}

// stolen ends a link whose subscription another one of this edge's has now, before that asks for it: else the node above would hear of both in any order, if it was away.
func (x *subscription) stolen() {
	x.mu.Lock()
	live, attached := x.ending == nil && !x.closed, x.attached
	x.mu.Unlock()
	if !live {
		return
	}
	err := amqp.Errorf(amqp.ErrCondStolen, "the subscription was attached elsewhere")
	x.Detach(store.DetachInfo{Abnormal: true, Event: store.LinkDetach}, func(*amqp.Error) {})
	go func() {
		if attached {
			x.consumer.Ended(err)
		} else {
			x.consumer.Refused(err)
		}
	}()
}

// awaitsPrevious tells whether one that has had the subscription is still to be done with. The last of these may be over before those that it has waited for itself.
func (x *subscription) awaitsPrevious() bool {
	x.mu.Lock()
	before := x.previous
	x.mu.Unlock()
	for before != nil {
		before.mu.Lock()
		over, next := before.closed, before.previous
		before.mu.Unlock()
		if !over {
			return true
		}
		before = next
		x.mu.Lock()
		x.previous = before
		x.mu.Unlock()
	}
	return false
}

// predecessors are those that have had the subscription, the last one first.
func (x *subscription) predecessors() (all []*subscription) {
	for {
		x.mu.Lock()
		before := x.previous
		x.mu.Unlock()
		if before == nil {
			return all
		}
		all, x = append(all, before), before
	}
}

// Detach ends the link to the node above as the client's has ended.
func (x *subscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	x.mu.Lock()
	if x.ending != nil || x.closed {
		x.mu.Unlock()
		done(nil)
		return
	}
	x.ending, x.done, x.ended = &e, done, time.Now()
	link, needless := x.link, x.conn == nil && x.nothingToReportLocked()
	x.mu.Unlock()
	switch {
	case link != nil:
		x.detachLink(link, e)
	case needless:
		x.end(endpoint.Detached{Lost: true})
	}
}

// nothingToReportLocked tells whether no node above needs to hear how the client's link has ended, beside the one that has lost its own.
func (x *subscription) nothingToReportLocked() bool {
	if x.ending.Closed && !x.ending.Abnormal && x.resumable {
		return false // the subscription may be to go
	}
	for _, d := range x.open {
		if d.state != nil {
			return false
		}
	}
	return true
}

func (x *subscription) detachLink(l *endpoint.Receiver, e store.DetachInfo) {
	var err *amqp.Error
	if e.Abnormal {
		err = &amqp.Error{Condition: wire.CondLinkEnded, Info: map[amqp.Symbol]any{"event": uint32(e.Event)}}
	}
	l.Detach(e.Closed, err)
}

// ParentEnded tells that the client's session or connection has ended, too, when the node above knows that the link has.
func (x *subscription) ParentEnded(e store.EndEvent) {
	x.mu.Lock()
	x.parentEnded = max(x.parentEnded, e)
	over := x.closed
	x.mu.Unlock()
	if over {
		x.uplink.sendEnded(wire.SubscriptionID(&x.request), e)
	}
}

// sendEnded tells the node above. One that has lost the connection to this edge takes all of its clients' for ended.
func (u *Uplink) sendEnded(who wire.Digest, e store.EndEvent) {
	u.mu.Lock()
	if u.conn.Load() != nil {
		u.endedUpdates[who] = max(u.endedUpdates[who], e)
	}
	u.mu.Unlock()
	u.flush(nil)
}

// detached: the link to the node above is gone.
func (x *subscription) detached(d endpoint.Detached) {
	x.mu.Lock()
	x.link, x.conn = nil, nil
	x.creditLocked()
	clear(x.refs)
	var answered, taken []store.Handle
	for h, o := range x.open {
		o.ref = endpoint.DeliveryRef{}
		if !x.resumable {
			x.forgetLocked(h) // the node above gives it to somebody else, unless it has read the outcome
			if o.state != nil {
				answered = append(answered, h)
			} else {
				taken = append(taken, h)
			}
		}
	}
	next := d.Lost && (x.ending == nil || !x.nothingToReportLocked()) // the next node above takes it, or is told what is not done yet
	over := x.closed
	x.mu.Unlock()
	if !over && len(answered) > 0 {
		x.consumer.Settled(answered)
	}
	if !over && next && len(taken) > 0 {
		x.consumer.Overdue(taken) // else the client would do what somebody else does
	}
	if !over && !next {
		if d.Lost {
			d.Err = nil // the client has detached and nothing is pending, so the uplink's failure does not concern it
		}
		x.end(d)
	}
}

// end tells the client's link what has become of it.
func (x *subscription) end(d endpoint.Detached) {
	x.mu.Lock()
	over, attached, done, later := x.closed, x.attached, x.done, x.parentEnded
	x.closed = true
	for h := range x.open {
		x.forgetLocked(h)
	}
	x.mu.Unlock()
	if over {
		return
	}
	u, who := x.uplink, wire.SubscriptionID(&x.request)
	earlier := x.predecessors()
	u.mu.Lock()
	delete(u.subs, x)
	next := u.holders[who]
	if next == x {
		delete(u.holders, who)
		for _, y := range earlier {
			if _, lives := u.subs[y]; lives {
				u.holders[who] = y // the next link has still to wait for it
				break
			}
		}
	}
	u.mu.Unlock()
	if next != nil && next != x {
		defer next.attach()
	}
	if later != 0 && !d.Lost {
		u.sendEnded(who, later)
	}
	err := d.Err
	switch {
	case done != nil && err != nil && err.Condition == amqp.ErrCondNotFound:
		done(nil) // it was removed, but the answer was lost
	case done != nil:
		done(err)
	case !attached:
		x.consumer.Refused(orForced(err))
	default:
		x.consumer.Ended(orForced(err))
	}
}

func orForced(err *amqp.Error) *amqp.Error {
	if err == nil {
		return amqp.Errorf(amqp.ErrCondDetachForced, "the node above has ended the link: attach again")
	}
	return err
}

// Close lets go of what was never told a node above, when the edge has stopped.
func (u *Uplink) Close() {
	_, subs, _ := u.snapshot()
	for _, x := range subs {
		x.mu.Lock()
		x.closed = true
		for h := range x.open {
			x.forgetLocked(h)
		}
		x.mu.Unlock()
	}
	u.anycast.refresh(nil, false)
}

// tick gives up what has waited for a node above for too long.
func (x *subscription) tick(now time.Time) {
	x.mu.Lock()
	connected := x.link != nil
	late := !x.attached && now.Sub(x.since) > requestTimeout || x.ending != nil && now.Sub(x.ended) > requestTimeout
	x.mu.Unlock()
	if late && !connected {
		x.end(endpoint.Detached{Err: errDisconnected})
		return
	}
	x.attach()
}
