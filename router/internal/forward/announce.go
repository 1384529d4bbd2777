package forward

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// noOrigin is the origin of a message whose outcome is not reported anywhere.
type noOrigin struct{}

func (noOrigin) settle(*Delivery, outcomeKind, *amqp.Error, *endpoint.Batch) {}

func (noOrigin) outcomeUnknown(bool) {}

func (noOrigin) aborted(*Delivery, *endpoint.Batch) {}

// Announce publishes an encoded event that this node has generated. It implements Router.Announce in package router.
func (f *Forwarder) Announce(address string, payload []byte) (sent bool, err error) {
	if !strings.HasPrefix(address, naming.EventsPrefix) {
		return false, fmt.Errorf("announce to %q: the address must begin with %s", address, naming.EventsPrefix)
	}
	admission := f.store.Admit(address)
	if admission.MissingQueue {
		admission = f.store.AdmitQueue(store.QueueRequest{Address: address})
	}
	if admission.Kind == store.Wait || (admission.Kind == store.Direct && admission.Partitioned && !f.store.CountPartitioned(address)) {
		return false, nil
	}
	if admission.Kind == store.Reject || f.Budget.Exhausted() {
		return false, fmt.Errorf("announce to %q: rejected: %v", address, admission.Err)
	}
	a := f.Table.acquire(address)
	defer f.Table.release(a)
	d := &Delivery{from: noOrigin{}, settled: true, presettled: true, onEnqueue: true,
		content: content.New(endpoint.NewMessage(payload, f.Budget), wire.FormatAMQP, false), pending: 1, refs: 1}
	var s amqp.Sections
	if err := d.scan(&s); err != nil {
		d.abort(rejected, nil, nil)
		return false, fmt.Errorf("announce to %q: %w", address, err)
	}
	if admission.Kind == store.Durable {
		d.storing, d.pending, d.refs = true, 2, 2
	}
	d.distribute(f, a, nil)
	if admission.Kind == store.Durable {
		f.store.Publish(store.Publish{Address: address, Payload: payload, Receipt: d})
	}
	return true, nil
}
