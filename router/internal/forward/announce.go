package forward

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/store"
)

// Announce publishes an encoded event that this node has generated. It implements Router.Announce in package router.
func (f *Forwarder) Announce(address string, payload []byte) (sent bool, err error) {
	if !strings.HasPrefix(address, naming.EventsPrefix) {
		return false, fmt.Errorf("announce to %q: the address must begin with %s", address, naming.EventsPrefix)
	}
	admission := f.store.Admit(address)
	if admission.MissingQueue {
		admission = f.store.AdmitQueue(store.QueueRequest{Address: address})
	}
	// An event is not held for admission. Without a quorum, it must first be counted as a gap for the durable
	// subscriptions that may exist.
	if admission.Kind == store.Wait || (admission.Kind == store.Direct && admission.Partitioned && !f.store.CountPartitioned(address)) {
		return false, nil
	}
	if admission.Kind == store.Reject {
		return false, fmt.Errorf("announce to %q: rejected: %v", address, admission.Err)
	}
	if f.Budget.Exhausted() {
		return false, fmt.Errorf("announce to %q: rejected: the node is out of memory", address)
	}
	a := f.Table.acquire(address)
	defer f.Table.release(a)
	d := newOwnDelivery(noOrigin{}, payload, f.Budget)
	d.source.settled = true
	d.envelope.presettled = true
	d.routing.onEnqueue = true
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		d.abort(rejected, nil, nil)
		return false, fmt.Errorf("announce to %q: %w", address, err)
	}
	if admission.Kind == store.Durable {
		// This does not wait. Live subscribers get their copies before the store has the event.
		d.awaitStoreLocked() // no other goroutine has d yet
	}
	d.distribute(f, a, nil)
	if admission.Kind == store.Durable {
		f.store.Publish(store.Publish{Address: address, Payload: payload, Receipt: d})
	}
	return true, nil
}
