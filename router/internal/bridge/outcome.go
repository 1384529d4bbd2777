package bridge

import (
	"maps"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// decision is what a relay does with a message that the target has not accepted. A relay copies messages from a source to a
// target. In the direction out, the source is Posthouse and the target is an external broker. The direction in is the reverse.
type decision struct {
	outcome amqp.DeliveryState // the outcome to give to the source
	resend  bool               // Resend the message to the target instead of settling it, if the relay still has the bytes.
	park    bool               // leave the message unsettled at the source, and do not resend it
	pause   bool               // back off before sending more messages
	problem string             // for Status.LastError; empty if the outcome is routine
}

// decide returns the decision for a target's outcome. A delivery state that is not an outcome counts as released.
func decide(spec *model.Bridge, state amqp.DeliveryState) decision {
	if !wire.IsOutcome(state) {
		state = amqp.Released{}
	}
	if spec.Direction == model.BrokerIn {
		return decideIn(state)
	}
	// The target is the broker. The source is a queue or durable subscription if Rule.Stored is true, and otherwise a publisher.
	d := decision{outcome: state, problem: "the broker " + describe(state)}
	rejection, rejected := state.(amqp.Rejected)
	full := rejection.Error != nil && rejection.Error.Condition == amqp.ErrCondResourceLimitExceeded
	switch {
	case !spec.Rule.Stored() && !rejected:
		// The source is a publisher, which waits for the outcome. Wrap the broker's released or modified outcome in the form that
		// routers carry back to that publisher.
		d.outcome = wire.WrapBrokerOutcome(state)
		d.pause = true
	case !spec.Rule.Stored():
		// The publisher gets the rejection. Pause only if the broker is full, because the next message would then be refused too.
		d.pause = full
	case rejected && !full:
		// The source is a queue or subscription, which would drop the message if it got the rejection. But the message may be
		// fine: RabbitMQ also rejects when a queue is full, which the check for full above does not catch. Report a failed
		// delivery instead, so that the message is retried until it reaches max-deliveries.
		d.outcome = amqp.Modified{DeliveryFailed: true}
		d.pause = true
	default:
		// The broker is full or has returned the message. The message is not at fault, so no failure is counted.
		d.outcome = amqp.Released{}
		d.pause = true
	}
	return d
}

// decideIn returns the decision for the direction in, where the source is the broker and state is the router's outcome.
func decideIn(state amqp.DeliveryState) decision {
	rejection, rejected := state.(amqp.Rejected)
	if !rejected {
		return decision{outcome: state}
	}
	if err := rejection.Error; isSubscribersRejection(err) {
		// A subscriber has rejected the message. Pass the rejection to the broker as the subscriber sent it, without the marker
		// that the router has added.
		original := *err
		original.Info = maps.Clone(err.Info)
		delete(original.Info, wire.InfoBySubscriber)
		if original.Condition == "" {
			return decision{outcome: amqp.Rejected{}}
		}
		return decision{outcome: amqp.Rejected{Error: &original}}
	}
	// Posthouse itself has rejected the message. Do not pass the rejection on, because the broker might discard the message. Do
	// not release the message after every attempt either, because that would exhaust the broker's delivery limit. Instead, park
	// the message if a retry cannot succeed, and otherwise resend it.
	if isPermanent(rejection.Error) {
		return decision{park: true, problem: "Posthouse " + describe(state) + "; it stays at the broker"}
	}
	return decision{outcome: amqp.Released{}, resend: true, pause: true, problem: "Posthouse " + describe(state)}
}

// isSubscribersRejection reports whether err comes from an application that received the message, and not from a router.
func isSubscribersRejection(err *amqp.Error) bool {
	if err == nil || err.Info[wire.InfoBySubscriber] == nil {
		return false
	}
	// These reasons mean that a router or bridge rejected the message on the subscriber's behalf. No application saw the message.
	reason := err.Info["reason"]
	return reason != reasonLoop && reason != "size" && reason != "memory"
}

// reasonLoop is the reason in a bridge's rejection of a message that has looped back to the bridge.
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
