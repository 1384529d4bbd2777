package wire

import "github.com/posthouse/posthouse/router/amqp"

// A broker rule sends an address's messages to an external broker. The consumer of such a message is the bridge, which relays the
// message to that broker. The outcomes released and modified can then mean two things:
//
//   - The bridge, or a router's path to the bridge, was lost. The publisher's router turns that outcome into a rejection.
//   - The external broker has sent the outcome, which the publisher must get unchanged.
//
// To distinguish the cases, the bridge wraps the broker's outcome, and the publisher's router unwraps it.

const (
	condBrokerOutcome amqp.Symbol = "posthouse:broker-outcome"
	infoState         amqp.Symbol = "state"
)

// ReasonBroker is the reason in the rejection of a message that got no outcome from a broker.
const ReasonBroker = "broker"

// WrapBrokerOutcome returns the state that carries a broker's released or modified outcome between routers.
func WrapBrokerOutcome(state amqp.DeliveryState) amqp.DeliveryState {
	return amqp.Rejected{Error: &amqp.Error{Condition: condBrokerOutcome, Info: map[amqp.Symbol]any{infoState: amqp.AppendState(nil, state)}}}
}

// UnwrapBrokerOutcome is the inverse of WrapBrokerOutcome. It returns nil for any other state.
func UnwrapBrokerOutcome(state amqp.DeliveryState) amqp.DeliveryState {
	r, ok := state.(amqp.Rejected)
	if !ok || r.Error == nil || r.Error.Condition != condBrokerOutcome {
		return nil
	}
	encoded, _ := r.Error.Info[infoState].([]byte)
	if state, _, err := amqp.DecodeState(encoded); err == nil && IsOutcome(state) {
		return state
	}
	return nil
}
