package router

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// EventsPrefix begins the addresses that nodes publish to and clients don't. Anybody may receive from them, durably too.
const EventsPrefix = "$events."

// checkPublished refuses addresses that clients can't publish to.
func checkPublished(a string) *amqp.Error {
	if strings.HasPrefix(a, EventsPrefix) {
		return amqp.Errorf(amqp.ErrCondNotAllowed, "%q: only the nodes publish there", a)
	}
	return nil
}

// announcement is a message of this node's own. Nobody waits for its outcome.
type announcement struct{}

func (announcement) answer(*delivery, verdict, *amqp.Error, *endpoint.Batch) {}
func (announcement) outcomeUnknown(bool)                                     {}
func (announcement) withdrawn(*delivery, *endpoint.Batch)                    {}

// Announce publishes an encoded message to an address that begins with EventsPrefix: to whoever receives from it now, here and at the other nodes,
// and to the store, if somebody has subscribed durably. False: not now, since nobody can say yet whether anybody has; nothing was sent. It does not block, and
// takes over payload. Calls come one at a time.
func (r *Router) Announce(address string, payload []byte) (sent bool, err error) {
	if !strings.HasPrefix(address, EventsPrefix) {
		return false, fmt.Errorf("announce to %q: it does not begin with %s", address, EventsPrefix)
	}
	admission := r.store.Admit(address)
	if admission.Kind == store.Wait || admission.Kind == store.Direct && admission.Partitioned && !r.store.CountPartitioned(address) {
		return false, nil
	}
	if admission.Kind == store.Reject || r.memory.refuses() {
		return false, fmt.Errorf("announce to %q: it is refused: %v", address, admission.Err)
	}
	a := r.table.acquire(address)
	defer r.table.release(a)
	d := &delivery{from: announcement{}, settled: true, presettled: true, onEnqueue: true, msg: endpoint.NewMessage(payload, r.budget), open: 1, holds: 1}
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		d.refuse(rejected, nil, nil)
		return false, fmt.Errorf("announce to %q: %w", address, err)
	}
	kept := payload
	if admission.Kind == store.Durable {
		d.captured, d.open, d.holds = true, 2, 2
	}
	d.distribute(r, a, nil)
	if admission.Kind == store.Durable {
		r.store.Publish(store.Publish{Address: address, Payload: kept, Settled: true, Receipt: d})
	}
	return true, nil
}
