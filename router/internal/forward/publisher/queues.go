package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// CheckNewQueue checks whether a queue may be created at address. It returns amqp:not-allowed if address is a topic with
// non-durable subscribers of that exact name, at any reachable router or edge, because a queue would make these subscribers
// compete for messages. Durable subscriptions are not checked here, but by the store.
func (mgr *Manager) CheckNewQueue(address string) *amqp.Error {
	if mgr.uplink != nil {
		return nil // an edge does not know the queues, so the interior router checks
	}
	// Check the subscribers first, because the queue may be created concurrently. In the opposite order, we could see a topic,
	// then mistake a receiver of the new queue for a subscriber, and wrongly refuse.
	if !mgr.cfg.Table.HasExactSubscribers(address) || mgr.store.Distribution(address) != store.Multicast {
		return nil
	}
	return amqp.Errorf(amqp.ErrCondNotAllowed, "%.200q is not a queue: it is a topic with subscribers; "+
		"use it as a topic, detach its subscribers, or set type: queue in the policy", address)
}

// knowsQueueIsMissing reports whether this router is certain that the address has no queue. The result is false if the router
// cannot know:
//   - An edge does not know the queues, and leaves the decision to its interior router.
//   - A router that has lost contact with the cluster may have an outdated list of queues, so the message waits for the cluster's
//     answer.
func (r *route) knowsQueueIsMissing() bool {
	mgr := r.p.manager
	return mgr.uplink == nil && mgr.store.PartitionedFor() == 0 && mgr.store.Distribution(r.address.Name) != store.Queue
}

// refuseMissingQueue rejects a message whose queue does not exist and may not be auto-created.
func (r *route) refuseMissingQueue(m *message, b *endpoint.Batch) {
	if !r.p.access.mustDeclare {
		r.p.deny(m, ErrNoCreate(r.address.Name), b)
		return
	}
	err := ErrNotDeclared(r.address.Name)
	if r.p.relay == nil {
		// The link's queue existed at the attach, so it has been deleted since. If the message is presettled, this error
		// condition also makes reportRoutingError detach the link.
		err.Condition = amqp.ErrCondResourceDeleted
	}
	m.Refuse(delivery.Rejected, err, b)
}

// admitToQueue returns the admission of a message that needs a queue: the store's decision whether the message is stored, must
// wait, or is rejected. The store creates a missing queue on behalf of the publisher. p.mu is held.
func (r *route) admitToQueue(m *message) store.Admission {
	request := store.QueueRequest{Address: r.address.Name, User: m.user, AutoCreate: m.toQueue() && !m.noCreate}
	a := r.p.manager.admitQueue(request)
	// If the sender is an edge, reportAdmission sends it the admission, which the edge applies to all its publishers to the
	// address. So report a rejection only if it affects them all, as an outage of an existing queue does. Any other rejection may
	// concern only this message's attempt to create the queue.
	queueHasOutage := store.IsOutage(a.Err) && r.p.manager.store.Distribution(request.Address) == store.Queue
	if a.Kind != store.Reject || queueHasOutage {
		r.p.sender.reportAdmission(request.Address, a)
	}
	return a
}

// admitQueue calls Store.AdmitQueue, after CheckNewQueue if the request could create a queue.
func (mgr *Manager) admitQueue(request store.QueueRequest) store.Admission {
	if request.AutoCreate && mgr.uplink == nil {
		if a := mgr.store.Admit(request.Address); a.Queue {
			return a // The queue exists, which is the usual case. Skip CheckNewQueue, which takes the address table's lock.
		}
		if err := mgr.CheckNewQueue(request.Address); err != nil {
			return store.Admission{Kind: store.Reject, Err: err}
		}
	}
	return mgr.store.AdmitQueue(request)
}

// reasonRemoved is the reason in the rejection of a message whose queue has been removed.
var reasonRemoved = model.ReasonRemoved.String()

// detectsRemovedQueue reports whether the link's messages are rejected after its target queue has been removed
// (route.rejectIfQueueRemoved). Without that check, the address would act as a topic, and silently discard the messages if it has
// no subscriber. The check does not apply:
//   - to an anonymous link;
//   - to a link from an edge, which serves all the edge's clients;
//   - at an edge, which does not know the queues;
//   - to a bridge from an external broker, whose messages are never accepted without a receiver.
func (p *Publisher) detectsRemovedQueue() bool {
	return p.relay == nil && !p.sender.sharesLink && p.manager.uplink == nil && !p.sender.needsReceiver
}

// rejectIfQueueRemoved returns a rejection if the link's target was a queue and has become a topic that stores nothing. Otherwise
// it returns the admission unchanged. The route must remember the queue itself, because the store rejects publishes to a removed
// queue only for a while, and a publisher can be idle for longer. p.mu is held.
func (r *route) rejectIfQueueRemoved(a store.Admission) store.Admission {
	if a.Queue {
		r.wasQueue = r.p.detectsRemovedQueue()
		return a
	}
	// Reject only if nothing would store the message (store.Direct). Suppose that a queue was created by mistake on a topic with
	// a durable subscription, and is then removed. The subscription still stores the messages, so the publishers can continue.
	if a.Kind != store.Direct || !r.wasQueue || r.p.manager.store.Distribution(r.address.Name) != store.Multicast {
		return a
	}
	err := amqp.Errorf(amqp.ErrCondResourceDeleted, "not stored: %.200q is no longer a queue; "+
		"create the queue again, or attach a new link to use the address as a topic", r.address.Name)
	err.Info = map[amqp.Symbol]any{"reason": reasonRemoved}
	return store.Admission{Kind: store.Reject, Err: err}
}
