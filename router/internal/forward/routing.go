package forward

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

// routing is what the router has decided about a message: which receivers get it, when, and whose answer counts.
//
// The distributor owns it, and has decided everything when it makes the first copy, so copies read it without a lock.
// A publisher can settle its message earlier than that. The last change of onEnqueue, in Delivery.multicast, is therefore
// made under Delivery.mu.
type routing struct {
	address  string      // of the copies; only while holding a reference
	balancer Balancer    // set for an anycast message
	exclude  *SendQueue  // the queue of the edge that sent the message, which gets no copy
	noQuorum *amqp.Error // rejects the message if no subscriber gets it

	expects   store.AddressType // the publisher's expectation, until admitted replaces it
	wait      store.OutageWait  // guarded by Publisher.mu until the message is admitted
	plan      copyPlan          // set on admission if the message has a delay
	onEnqueue bool              // receivers' outcomes do not count (pacing.go)
	atUplink  bool              // the message counts against uplinkWindow

	storedByCommit bool // its transaction gives the message to the store
}

// copyPlan says when a message's non-durable subscribers get their copies.
type copyPlan uint8

const (
	copyNow copyPlan = iota
	copyLater
	copyNever
)

// toQueue reports whether the publisher expects a queue or, once the message is admitted, whether it goes to one.
func (r *routing) toQueue() bool { return r.expects == store.QueueType }

// admitted records whether the store has admitted the message to a queue.
func (r *routing) admitted(queue bool) {
	if queue {
		r.expects = store.QueueType
	} else if r.toQueue() { // the address became balanced or closest while the message waited
		r.expects = store.AnyType
	}
}
