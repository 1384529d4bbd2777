package wire

import "github.com/posthouse/posthouse/router/amqp"

// Routers release or modify a message when they lose its consumer. On an address with a broker rule, the publisher's router
// turns that into a rejection, but must pass on the same outcomes if the broker has sent them. So the bridge wraps those.

const (
	condBrokerOutcome amqp.Symbol = "posthouse:broker-outcome"
	infoState         amqp.Symbol = "state"
)

// ReasonBroker is the reason in the rejection of a message that got no outcome from a broker.
const ReasonBroker = "broker"

// WrapBrokerOutcome returns the state in which a broker's released or modified outcome travels between routers.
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
