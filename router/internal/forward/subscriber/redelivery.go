package subscriber

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// maxRedeliveryFailures is the number of failed deliveries after which a topic subscriber's copy is dropped. The max-deliveries
// limit does not apply to a non-durable subscriber, so a poison message that the client always rolls back would otherwise block
// the subscriber.
const maxRedeliveryFailures = 10

// EnableRedelivery makes the subscriber redeliver the topic messages that the client releases or modifies after this call.
// Connections that use transactions need redelivery, because a rollback must not lose messages, and Qpid JMS also releases its
// whole prefetch on a rollback.
func (s *Subscriber) EnableRedelivery() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.redelivers = true
}

// sendOwnLocked sends a copy of a topic message, and returns false if the copy cannot be sent yet and must wait. If redelivery is
// enabled, the subscriber keeps the copy until the client settles it, and puts the copy back into the buffer if the client
// releases or modifies it.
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

// redelivery is a Receipt: it gets the client's outcome for one copy of a topic message, and requeues the copy if the client
// gives it back.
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
