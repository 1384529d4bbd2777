package publisher

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// brokerOutcome adjusts the outcome that a publisher gets for a message that was not accepted, if an external broker is involved.
// There are two cases:
//   - The message comes from a broker. Its publisher is then a bridge (the router's client of that broker), which has
//     Sender.needsReceiver set.
//   - The message goes to a broker, because a broker rule sends the address's messages there directly (store.Store.Brokered).
func (r *route) brokerOutcome(result *delivery.Result, state amqp.DeliveryState) (amqp.DeliveryState, delivery.Kind) {
	kind := result.Kind
	if original := wire.UnwrapBrokerOutcome(state); original != nil {
		// The external broker has answered, and the publisher gets that outcome unchanged.
		kind, _ = delivery.KindOf(original)
		return original, kind
	}
	switch {
	case kind == delivery.Rejected && r.p.sender.needsReceiver && !result.Decided:
		// result.Decided is not set, so the rejection comes from a subscriber, and not from the store or this router. Mark the
		// rejection, so that the bridge passes it on to the broker.
		return markBySubscriber(state), kind
	case kind == delivery.Rejected:
		// Any other rejection already carries an error, and stays unchanged.
	case r.p.manager.store.Brokered(r.address.Name) != "":
		// The message did not reach the broker, or its outcome was lost. Report that as a rejection, because some clients, such
		// as go-amqp, treat released and modified as success.
		return amqp.Rejected{Error: errNoBroker(r.address.Name, kind == delivery.Modified)}, delivery.Rejected
	case kind == delivery.NoReceiver && r.p.sender.needsReceiver && result.Unselected:
		// No selector matched the bridge's message. Reject it, because the bridge then holds the message and retries. If the
		// message were released, the broker would redeliver it again and again, until the broker's delivery limit is used up.
		return amqp.Rejected{Error: errUnselected}, delivery.Rejected
	case kind == delivery.NoReceiver && r.p.sender.needsReceiver:
		// The bridge's message has no receiver. Release it so that the broker keeps it, even if the policy says to accept
		// messages without a receiver.
		return amqp.Released{}, kind
	}
	return state, kind
}

var errUnselected = amqp.Errorf(amqp.ErrCondPreconditionFailed, "no selector matches it; add a receiver that takes it, "+
	"or use a durable subscription and a rule with discard-unmatched")

// errNoBroker returns the rejection of a message that got no outcome from a broker. sent means that a broker may have the
// message.
func errNoBroker(address string, sent bool) *amqp.Error {
	err := amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "not delivered: no broker of %q is connected; send it again", address)
	err.Info = map[amqp.Symbol]any{"reason": wire.ReasonBroker, "retry-after-ms": uint32(1000)}
	if sent {
		err.Description = "the connection to the broker was lost, and it may or may not have the message; send it again"
		err.Info[wire.InfoOutcomeUnknown] = uint32(1)
	}
	return err
}

// errBrokerTransaction returns the rejection of a transaction's message to a broker. Such a message is not supported, because a
// commit cannot wait for the broker's outcome.
func errBrokerTransaction(address string) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotImplemented, "a transaction cannot send to %q, whose messages go directly to a broker; "+
		"send outside the transaction, or feed the broker rule from a queue", address)
}

// HasReceiver reports whether a consumer, a subscriber or a reachable store wants the messages of an address. The address
// must have a publisher at this router.
func (mgr *Manager) HasReceiver(address string) bool {
	a := mgr.cfg.Table.Find(address)
	switch {
	case a == nil:
		return false
	case a.Balancer() != nil:
		return a.HasConsumers()
	case mgr.store.Admit(address).Kind != store.Direct:
		return mgr.store.PartitionedFor() == 0
	}
	return a.HasSubscriber(nil)
}
