package publisher

import (
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Announce publishes an encoded event that this node has generated. It implements Router.Announce in package router.
func (mgr *Manager) Announce(address string, payload []byte) (sent bool, err error) {
	if !strings.HasPrefix(address, naming.EventsPrefix) {
		return false, fmt.Errorf("announce to %q: the address must begin with %s", address, naming.EventsPrefix)
	}
	admission := mgr.store.Admit(address)
	if admission.MissingQueue {
		admission = mgr.store.AdmitQueue(store.QueueRequest{Address: address})
	}
	// Announce must not block, so the event is not sent if the store answers Wait.
	//
	// If the router has no quorum (Partitioned), a Direct event is not stored, so any durable subscriptions of the address miss
	// it. Such an event is sent only if CountPartitioned records the loss, which those subscriptions later report as a gap.
	if admission.Kind == store.Wait || (admission.Kind == store.Direct && admission.Partitioned && !mgr.store.CountPartitioned(address)) {
		return false, nil
	}
	if admission.Kind == store.Reject {
		return false, fmt.Errorf("announce to %q: rejected: %v", address, admission.Err)
	}
	if mgr.cfg.Budget.Exhausted() {
		return false, fmt.Errorf("announce to %q: rejected: the node is out of memory", address)
	}
	a := mgr.cfg.Table.Acquire(address)
	defer mgr.cfg.Table.Release(a)
	envelope := delivery.Envelope{Presettled: true, OnEnqueue: true}
	d := delivery.NewLocal(nil, envelope, content.New(endpoint.NewMessage(payload, mgr.cfg.Budget), wire.FormatAMQP))
	var s amqp.Sections
	if err := d.Scan(&s); err != nil {
		d.Release()
		return false, fmt.Errorf("announce to %q: %w", address, err)
	}
	if admission.Kind == store.Durable {
		d.Retain()
		mgr.store.Publish(store.Publish{Address: address, Payload: payload, Receipt: eventReceipt{d}})
	}
	// Send the copies for non-durable subscribers now, without waiting for the store's result.
	mgr.cfg.Table.Distribute(d, a, table.Source{}, nil)
	return true, nil
}

// eventReceipt frees an event once the store has returned a result.
type eventReceipt struct{ event *delivery.Delivery }

func (r eventReceipt) Done(store.Result) { r.event.Release() }
