package wire

import "github.com/posthouse/posthouse/router/amqp"

// A router releases or modifies a message when it loses the message's consumer. On an address with a broker rule, the publisher's
// router turns these two outcomes into a rejection. But when the external broker itself has sent released or modified, the
// publisher must get that outcome unchanged. So the bridge wraps the broker's outcome, and the publisher's router unwraps it.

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
