package forward

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// noOrigin is a message of this node's own. Nobody waits for its outcome.
type noOrigin struct{}

func (noOrigin) settle(*Delivery, outcomeKind, *amqp.Error, *endpoint.Batch) {}

func (noOrigin) outcomeUnknown(bool) {}

func (noOrigin) aborted(*Delivery, *endpoint.Batch) {}

// Announce publishes an encoded message to an address that begins with EventsPrefix: to whoever receives from it now, here and at the other nodes,
// and to the store, if somebody has subscribed durably. False: not now, since nobody can say yet whether anybody has; nothing was sent. It does not block, and
// takes over payload. Calls come one at a time.
func (f *Forwarder) Announce(address string, payload []byte) (sent bool, err error) {
	if !strings.HasPrefix(address, EventsPrefix) {
		return false, fmt.Errorf("announce to %q: it does not begin with %s", address, EventsPrefix)
	}
	admission := f.store.Admit(address)
	if admission.Kind == store.Wait || admission.Kind == store.Direct && admission.Partitioned && !f.store.CountPartitioned(address) {
		return false, nil
	}
	if admission.Kind == store.Reject || f.memory.isFull() {
		return false, fmt.Errorf("announce to %q: it is refused: %v", address, admission.Err)
	}
	a := f.Table.acquire(address)
	defer f.Table.release(a)
	d := &Delivery{from: noOrigin{}, settled: true, presettled: true, onEnqueue: true, msg: endpoint.NewMessage(payload, f.Budget), pending: 1, refs: 1}
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		d.abort(rejected, nil, nil)
		return false, fmt.Errorf("announce to %q: %w", address, err)
	}
	kept := payload
	if admission.Kind == store.Durable {
		d.storing, d.pending, d.refs = true, 2, 2
	}
	d.distribute(f, a, nil)
	if admission.Kind == store.Durable {
		f.store.Publish(store.Publish{Address: address, Payload: kept, Settled: true, Receipt: d})
	}
	return true, nil
}
