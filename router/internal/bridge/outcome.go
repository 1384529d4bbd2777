package bridge

import (
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// decision is what a relay does with a message that the target has not accepted.
type decision struct {
	outcome amqp.DeliveryState // for the source
	resend  bool               // keep the message and send it again instead, if the relay still has its bytes
	park    bool               // leave it unsettled instead, and do not send it again
	pause   bool
	problem string // for the bridge's last error; empty if the outcome is routine
}

// decide returns the decision for a target's outcome. A state that is no outcome counts as released.
func decide(spec *model.Bridge, state amqp.DeliveryState) decision {
	if !wire.IsOutcome(state) {
		state = amqp.Released{}
	}
	if spec.Direction == model.BrokerIn {
		return decideIn(state)
	}
	// The target is the broker. The source is a queue or durable subscription if Rule.Stored, and else a publisher.
	d := decision{outcome: state, problem: "the broker " + describe(state)}
	rejection, rejected := state.(amqp.Rejected)
	full := rejection.Error != nil && rejection.Error.Condition == amqp.ErrCondResourceLimitExceeded
	switch {
	case !spec.Rule.Stored() && !rejected:
		// A publisher waits for the outcome. The wrapper carries the broker's released or modified to it through the
		// routers.
		d.outcome = wire.WrapBrokerOutcome(state)
		d.pause = true
	case !spec.Rule.Stored():
		// The publisher gets the rejection. Only a full broker would refuse the next message too.
		d.pause = full
	case rejected && !full:
		// The store would drop a rejected message, but RabbitMQ also rejects when a queue is full. A failed delivery leaves
		// the decision to max-deliveries.
		d.outcome = amqp.Modified{DeliveryFailed: true}
		d.pause = true
	default:
		// The broker is full or has returned the message. That is no fault of the message, so it counts no failure.
		d.outcome = amqp.Released{}
		d.pause = true
	}
	return d
}

// decideIn is decide for the router's outcome of a message from the broker.
func decideIn(state amqp.DeliveryState) decision {
	rejection, rejected := state.(amqp.Rejected)
	if !rejected {
		return decision{outcome: state}
	}
	if err := rejection.Error; isSubscribersRejection(err) {
		// The broker gets the application's rejection as it was sent, without the router's marker.
		original := *err
		original.Info = maps.Clone(err.Info)
		delete(original.Info, wire.InfoBySubscriber)
		if original.Condition == "" {
			return decision{outcome: amqp.Rejected{}}
		}
		return decision{outcome: amqp.Rejected{Error: &original}}
	}
	// The broker might discard a rejected message, and one that is released on every attempt uses up its delivery limit.
	if isPermanent(rejection.Error) {
		return decision{park: true, problem: "Posthouse " + describe(state) + "; it stays at the broker"}
	}
	return decision{outcome: amqp.Released{}, resend: true, pause: true, problem: "Posthouse " + describe(state)}
}

// isSubscribersRejection reports whether an application has seen a message and rejected it.
func isSubscribersRejection(err *amqp.Error) bool {
	if err == nil || err.Info[wire.InfoBySubscriber] == nil {
		return false
	}
	// With these reasons a router has rejected the subscriber's copy, without sending it.
	reason := err.Info["reason"]
	return reason != reasonLoop && reason != "size" && reason != "memory"
}

// reasonLoop is the reason in a bridge's rejection of a message that has returned to it.
const reasonLoop = "loop"

// isPermanent reports whether a router's rejection is about the message itself, so that a retry cannot succeed.
func isPermanent(err *amqp.Error) bool {
	if err == nil {
		return false
	}
	isMalformed := err.Condition == amqp.ErrCondDecodeError || err.Condition == amqp.ErrCondInvalidField
	isTooLarge := err.Condition == amqp.ErrCondMessageSizeExceeded || err.Info["reason"] == "size"
	return isMalformed || isTooLarge || err.Info["reason"] == reasonLoop
}

func describe(state amqp.DeliveryState) string {
	switch s := state.(type) {
	case amqp.Rejected:
		if s.Error == nil {
			return "rejected a message without a reason"
		}
		return "rejected a message: " + s.Error.Error()
	case amqp.Modified:
		return "returned a message as modified"
	}
	return "released a message"
}
