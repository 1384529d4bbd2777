package edge

import (
	"slices"
	"sync"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
)

// localAnycast keeps anycast addresses working among the clients of an edge that has lost its interior router. An anycast address
// (distribution balanced or closest) gives each message to a single consumer, which the interior router normally picks. During
// the outage, localAnycast picks among the edge's own consumers. It delivers through the consumer's existing subscription, so
// consumers stay attached when the connection is lost or regained.
//
// Large messages wait for the interior router. So do messages to an address that a broker rule connects to an external broker,
// because these messages must not bypass that broker.
type localAnycast struct {
	uplink *Uplink

	mu struct {
		sync.Mutex
		consumers map[string][]*subscription   // by address; the next consumer to try is first
		pending   map[string][]*pendingPublish // by address, oldest first
		unsettled map[localDelivery]*pendingPublish
		running   bool // a goroutine is in dispatch
	}
}

type localDelivery struct {
	consumer *subscription
	handle   store.Handle
}

func newLocalAnycast(u *Uplink) *localAnycast {
	l := &localAnycast{uplink: u}
	l.mu.pending = map[string][]*pendingPublish{}
	l.mu.unsettled = map[localDelivery]*pendingPublish{}
	return l
}

// serves reports whether localAnycast handles address now: the edge is disconnected, and the address has a local anycast
// consumer.
func (l *localAnycast) serves(address string) bool {
	if !l.uplink.partition.disconnected.Load() {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.mu.consumers[address]) > 0
}

// publish queues a message for a local consumer. It returns false, and does nothing, if localAnycast does not handle the
// message's address now.
func (l *localAnycast) publish(p store.Publish) bool {
	if !l.serves(p.Address) {
		return false
	}
	l.mu.Lock()
	l.mu.pending[p.Address] = append(l.mu.pending[p.Address], &pendingPublish{Publish: p})
	l.mu.Unlock()
	l.wake()
	return true
}

// refresh finds the anycast consumers among subs, and attaches those that are new. Messages that no longer have a consumer are
// given back to their publishers. Uplink.Tick calls refresh periodically.
func (l *localAnycast) refresh(subs []*subscription, disconnected bool) {
	consumers := map[string][]*subscription{}
	if disconnected {
		for _, x := range subs {
			source := x.request.Source
			// Anycast receivers have request.Queue set too. Call attachLocally last, because it may answer the client's attach.
			if x.request.Queue && l.uplink.IsAnycast(source.Address) && l.uplink.Brokered(source.Address) == "" && x.attachLocally() {
				consumers[source.Address] = append(consumers[source.Address], x)
			}
		}
	}
	// A message that no consumer has seen is released. A message whose consumer has left may have been processed, so it counts as
	// a failed delivery. The publishers get these results after the lock is released.
	var unseen, seen []*pendingPublish
	l.mu.Lock()
	l.mu.consumers = consumers
	for address, list := range l.mu.pending {
		if consumers[address] == nil {
			unseen = append(unseen, list...)
			delete(l.mu.pending, address)
		}
	}
	for d, p := range l.mu.unsettled {
		if d.consumer.isEnding() {
			seen = append(seen, p)
			delete(l.mu.unsettled, d)
		}
	}
	l.mu.Unlock()
	for _, p := range unseen {
		p.Done(store.Result{Kind: store.Forwarded, State: amqp.Released{}, Exclusive: true})
	}
	for _, p := range seen {
		p.Done(store.Result{Kind: store.Forwarded, State: amqp.Modified{DeliveryFailed: true}, Exclusive: true})
	}
	l.wake()
}

// attachLocally answers the client's attach, if that has not happened yet. It returns false if the client's link has ended, or if
// sub still has a link to an interior router.
func (sub *subscription) attachLocally() bool {
	sub.mu.Lock()
	live := sub.ending == nil && !sub.closed && sub.conn == nil
	first := live && !sub.attached
	sub.attached = sub.attached || first
	sub.mu.Unlock()
	if first {
		sub.consumer.Attached(store.SubscriptionInfo{Source: *sub.request.Source})
	}
	return live
}

// wake starts dispatch if a message is pending. dispatch runs on a new goroutine, because a store.Consumer must not be called
// from within a call that the consumer has made.
func (l *localAnycast) wake() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.mu.pending) > 0 && !l.mu.running {
		l.mu.running = true
		go l.dispatch()
	}
}

func (l *localAnycast) dispatch() {
	for {
		d, p := l.next()
		if p == nil {
			return
		}
		d.consumer.consumer.Deliver(store.Delivery{Handle: d.handle, Address: p.Address, Payload: p.Payload, Buffer: p})
	}
}

// next assigns a pending message to a consumer with credit, round-robin. It returns nil if there is no such pair.
func (l *localAnycast) next() (localDelivery, *pendingPublish) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for address, list := range l.mu.pending {
		consumers := l.mu.consumers[address]
		for i, x := range consumers {
			h, ok := x.takeCredit()
			if !ok {
				continue
			}
			l.mu.consumers[address] = append(slices.Delete(consumers, i, i+1), x)
			l.mu.pending[address] = list[1:]
			if len(list) == 1 {
				delete(l.mu.pending, address)
			}
			d := localDelivery{x, h}
			p := list[0]
			p.payloadReaders.Add(1)
			l.mu.unsettled[d] = p
			return d, p
		}
	}
	// Clear running in the same critical section as the failed search. A message that is queued afterwards then makes wake start
	// a new goroutine.
	l.mu.running = false
	return localDelivery{}, nil
}

// takeCredit uses one of the client's credits for a local delivery.
func (sub *subscription) takeCredit() (store.Handle, bool) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	// Once the subscription has a connection again, the client's credit belongs to the interior router.
	servedLocally := sub.conn == nil && sub.ending == nil && !sub.closed
	if sub.delivered >= sub.allowed || !servedLocally {
		return store.Handle{}, false
	}
	sub.delivered++
	return store.Handle{Shard: localShard, Seq: sub.delivered}, true
}

// outcome passes a consumer's outcome to the publisher, if the delivery was local.
func (l *localAnycast) outcome(x *subscription, h store.Handle, state amqp.DeliveryState) {
	if h.Shard != localShard {
		return
	}
	d := localDelivery{x, h}
	l.mu.Lock()
	p := l.mu.unsettled[d]
	delete(l.mu.unsettled, d)
	l.mu.Unlock()
	if p == nil {
		return
	}
	if state == nil {
		state = x.request.Source.DefaultOutcome
	}
	if state == nil {
		state = amqp.Modified{DeliveryFailed: true}
	}
	state = amqp.WithoutReserved(state)
	// Report on a new goroutine, because the caller may hold the lock of the consumer's link.
	go p.Done(store.Result{Kind: store.Forwarded, State: state, Exclusive: true})
}

// localShard is a fake shard number that marks the store.Handle of a delivery made by localAnycast.
const localShard = 1<<32 - 1
