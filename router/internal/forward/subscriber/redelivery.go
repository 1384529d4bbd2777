package subscriber

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// maxRedeliveryFailures is how often a topic subscriber may fail one message. A non-durable subscriber has no max-deliveries, so
// a poison message that the client always rolls back would otherwise block the subscriber.
const maxRedeliveryFailures = 10

// EnableRedelivery makes the subscriber redeliver the topic messages that the client releases or modifies after this call.
// Connections that use transactions need redelivery, because a rollback must not lose messages, and Qpid JMS also releases its
// whole prefetch on a rollback.
func (s *Subscriber) EnableRedelivery() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.redelivers = true
}

// sendOwnLocked calls sendLocked for a topic's copy. With redelivery enabled, a copy that the client gives back returns to the
// subscriber's own buffer.
func (s *Subscriber) sendOwnLocked(c *buffer.Copy, b *endpoint.Batch) bool {
	if !s.redelivers || !c.Delivery.OnEnqueue || c.Delivery.IsBundle() {
		done, _ := s.sendLocked(c, nil, b)
		return done
	}
	receipt := &redelivery{subscriber: s}
	done, unsettled := s.sendLocked(c, receipt, b)
	if unsettled {
		receipt.copy = s.buffer.Retain(*c)
	}
	return done
}

// redelivery is the Receipt of a topic message that may be redelivered.
type redelivery struct {
	subscriber *Subscriber
	copy       buffer.Unsettled // guarded by the subscriber's lock
}

func (r *redelivery) Settled(outcome amqp.DeliveryState, lost bool, b *endpoint.Batch) {
	s := r.subscriber
	s.mu.Lock()
	defer s.mu.Unlock()
	if lost || s.closed {
		s.buffer.Forget(r.copy)
		return
	}
	s.markTaken(r.copy.Delivery, b)
	switch givenBack := r.copy.Settle(outcome); {
	case !givenBack:
		s.buffer.Forget(r.copy)
	case r.copy.Failures >= maxRedeliveryFailures:
		s.buffer.Forget(r.copy)
		s.countDropped(delivery.DropFailures, 1)
	default:
		s.buffer.Return(r.copy, b)
		s.watchLocked()
		s.flushLocked(b)
	}
}
