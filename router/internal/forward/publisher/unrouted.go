package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// An address needs no declaration, so a misspelled or removed queue looks like a topic without subscribers. A publisher that marks
// a message as durable does not want it to be discarded, so such a message is rejected unless something shows that the address
// really is a topic (G19). It is not released, because some clients, such as go-amqp, treat released as success.

// rejectsUnrouted reports whether m must be rejected, given that the address has no queue, durable subscription or history.
func (r *route) rejectsUnrouted(m *message) bool {
	sender, a := &r.p.sender, r.address
	switch {
	case !m.Content.Durable() || m.Presettled || m.expects == store.TopicType:
		return false
	case sender.needsReceiver || sender.reportsDiscards:
		// A bridge leaves the message at its broker, and a forwarding rule counts the message as discarded.
		return false
	case a.IsTemporary() || a.Balancer() != nil:
		return false
	}
	return r.p.manager.store.Unrouted(a.Name) == store.UnroutedRejectDurable && !a.IsKnownTopic()
}

// isRejectedAsUnrouted is rejectsUnrouted for a message that has its result. If the address stores messages, but no selector has
// matched, the result is Unselected.
func (r *route) isRejectedAsUnrouted(m *message, result *delivery.Result) bool {
	return result.Kind == delivery.NoReceiver && !result.Unselected && !m.IsAbandoned() && r.rejectsUnrouted(m)
}

func errUnrouted(address string) *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondNotFound, "not stored: %.200q has no queue, subscription or subscriber; check the spelling, "+
		"or create the queue or subscription first; if the message may be discarded, write the address as topic://NAME, "+
		"or set type: topic in the policy", address)
	err.Info = map[amqp.Symbol]any{"reason": wire.ReasonUnrouted}
	return err
}
