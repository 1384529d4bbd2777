package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// CheckNewQueue returns an error if an address that is not a queue has non-durable subscribers by its exact name, at any
// reachable router or edge. A queue would make them compete for its messages. The store checks for durable subscriptions.
func (mgr *Manager) CheckNewQueue(address string) *amqp.Error {
	if mgr.uplink != nil {
		return nil // an edge does not know the queues, and leaves this to its interior router
	}
	// In this order, a receiver that is about to join a queue that has just been created causes no refusal.
	if !mgr.cfg.Table.HasExactSubscribers(address) || mgr.store.Distribution(address) != store.Multicast {
		return nil
	}
	return amqp.Errorf(amqp.ErrCondNotAllowed, "%.200q is not a queue: it is a topic with subscribers; "+
		"use it as a topic, detach its subscribers, or set type: queue in the policy", address)
}

// knowsQueueIsMissing reports whether this router knows that the address has no queue. An edge leaves that to its interior router,
// and a router without a lease to the admission, which waits for the cluster.
func (r *route) knowsQueueIsMissing() bool {
	mgr := r.p.manager
	return mgr.uplink == nil && mgr.store.PartitionedFor() == 0 && mgr.store.Distribution(r.address.Name) != store.Queue
}

// refuseMissingQueue rejects a message that may not create the queue that it needs.
func (r *route) refuseMissingQueue(m *message, b *endpoint.Batch) {
	if !r.p.access.mustDeclare {
		r.p.deny(m, ErrNoCreate(r.address.Name), b)
		return
	}
	err := ErrNotDeclared(r.address.Name)
	if r.p.relay == nil {
		err.Condition = amqp.ErrCondResourceDeleted // the queue existed at the attach; this also ends a presettled link
	}
	m.Refuse(delivery.Rejected, err, b)
}

// admitToQueue returns the store's admission for a message that needs a queue, and has a missing one created for its
// publisher. p.mu is held.
func (r *route) admitToQueue(m *message) store.Admission {
	request := store.QueueRequest{Address: r.address.Name, User: m.user, AutoCreate: m.toQueue() && !m.noCreate}
	a := r.p.manager.admitQueue(request)
	// An edge applies a refusal to all its publishers, so it must not get one that concerns the creation of the queue.
	queueHasOutage := store.IsOutage(a.Err) && r.p.manager.store.Distribution(request.Address) == store.Queue
	if a.Kind != store.Reject || queueHasOutage {
		r.p.sender.reportAdmission(request.Address, a)
	}
	return a
}

// admitQueue is Store.AdmitQueue with CheckNewQueue.
func (mgr *Manager) admitQueue(request store.QueueRequest) store.Admission {
	if request.AutoCreate && mgr.uplink == nil {
		if a := mgr.store.Admit(request.Address); a.Queue {
			return a // the usual case must not take the table's lock
		}
		if err := mgr.CheckNewQueue(request.Address); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	return mgr.store.AdmitQueue(request)
}

// reasonRemoved is the reason in the rejection of a message whose queue has been removed.
var reasonRemoved = model.ReasonRemoved.String()

// detectsRemovedQueue reports whether route.rejectIfQueueRemoved applies to the link. The link of an edge serves all its clients, an
// edge does not know the queues, and a bridge's messages are never accepted and discarded.
func (p *Publisher) detectsRemovedQueue() bool {
	return p.relay == nil && !p.sender.sharesLink && p.manager.uplink == nil && !p.sender.needsReceiver
}

// rejectIfQueueRemoved returns a, or a rejection if the link's target was a queue and has become a topic that stores nothing. The
// store rejects publishes to a removed queue only for a while, and a publisher can be idle for longer. p.mu is held.
func (r *route) rejectIfQueueRemoved(a store.Admission) store.Admission {
	if a.Queue {
		r.wasQueue = r.p.detectsRemovedQueue()
		return a
	}
	// The publishers of a topic with a durable subscription must outlast a queue that was created there by mistake.
	if a.Kind != store.Direct || !r.wasQueue || r.p.manager.store.Distribution(r.address.Name) != store.Multicast {
		return a
	}
	err := amqp.Errorf(amqp.ErrCondResourceDeleted, "not stored: %.200q is no longer a queue; "+
		"create the queue again, or attach a new link to use the address as a topic", r.address.Name)
	err.Info = map[amqp.Symbol]any{"reason": reasonRemoved}
	return store.Admission{Kind: store.Reject, Err: err}
}
