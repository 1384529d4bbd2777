package management

import (
	"errors"
	"fmt"
	"math"
	"strconv"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// quantities are the arguments whose value is that of a limit.
var quantities = []struct {
	name string
	at   func(*model.Limits) *uint64
}{
	{"x-max-length", func(l *model.Limits) *uint64 { return &l.MaxMessages }},
	{"x-max-length-bytes", func(l *model.Limits) *uint64 { return &l.MaxBytes }},
	{"x-message-ttl", func(l *model.Limits) *uint64 { return &l.MaxAgeMS }},
	{"x-expires", func(l *model.Limits) *uint64 { return &l.ExpiresAfterMS }},
}

// overflows are the values of x-overflow.
var overflows = map[string]model.Overflow{"drop-head": model.OverflowDropOldest, "reject-publish": model.OverflowReject}

// parseDeclaration returns the limits that the body of a PUT asks for. It refuses any behavior that the queue would lack.
func parseDeclaration(body any) (limits model.Limits, _ *amqp.Error) {
	fields, isMap := body.(amqp.Map)
	if !isMap {
		return limits, invalidf("the body of a declaration must be a map")
	}
	var arguments amqp.Map
	for _, field := range fields {
		switch name := text(field.Key); {
		case field.Value == nil, name == "durable":
			// Every queue is durable, as the reply says.
		case name == "exclusive", name == "auto_delete":
			if text(field.Value) != "false" {
				return limits, invalidf("%s queues are not supported; set x-expires instead, "+
					"or attach a receiver with a dynamic source to get a temporary queue", name)
			}
		case name == "arguments":
			if arguments, isMap = field.Value.(amqp.Map); !isMap {
				return limits, invalidf("arguments must be a map")
			}
		default:
			return limits, invalidf("the field %.100q is not known; use durable, exclusive, auto_delete and arguments", name)
		}
	}
	for _, argument := range arguments {
		name, value := text(argument.Key), text(argument.Value)
		if err := setArgument(&limits, name, value); err != nil {
			return limits, invalidf("argument %.100q is %.100q: %v", name, value, err)
		}
	}
	return limits, nil
}

// text formats a value. Clients differ in the types that they use for the same integer or name.
func text(value any) string { return fmt.Sprint(value) }

// setArgument applies one of RabbitMQ's queue arguments to l.
func setArgument(l *model.Limits, name, value string) (err error) {
	for _, q := range quantities {
		if q.name == name {
			*q.at(l), err = parseInteger(value, 1)
			return err
		}
	}
	switch name {
	case "x-overflow":
		if l.Overflow = overflows[value]; l.Overflow == model.OverflowUnset {
			return errors.New("use drop-head or reject-publish")
		}
	case "x-delivery-limit":
		l.MaxDeliveries, err = parseDeliveryLimit(value)
	case "x-single-active-consumer":
		if value == "true" {
			l.MaxActiveConsumers = 1
		} else if value != "false" {
			return errors.New("use true or false")
		}
	case "x-max-priority":
		// The number of levels is fixed here. Any value but 0 turns priorities on.
		var highest uint64
		if highest, err = parseInteger(value, 0); highest > 0 {
			l.PriorityDelivery = model.On
		}
	case "x-queue-type":
		if value != "quorum" && value != "classic" {
			return errors.New("use quorum or classic; instead of a stream, use a topic with retain-age in the policy")
		}
	case "x-queue-leader-locator", "x-queue-version":
		// These tune RabbitMQ's implementation, and do not affect messages.
	case "x-dead-letter-exchange", "x-dead-letter-routing-key", "x-dead-letter-strategy":
		return errors.New("remove it, and set dead-letter-address in the policy")
	case "x-quorum-initial-group-size", "x-quorum-target-group-size":
		return errors.New("remove it; the setting cluster.replicas applies to all queues")
	default:
		return errors.New("it is not supported; remove it, and see `posthouse queue create --help` for the limits of a queue")
	}
	return err
}

func parseInteger(value string, lowest uint64) (uint64, error) {
	n, err := strconv.ParseUint(value, 10, 63)
	if err != nil || n < lowest {
		return 0, fmt.Errorf("use an integer of at least %d", lowest)
	}
	return n, nil
}

// parseDeliveryLimit returns max-deliveries, which also counts the first delivery.
func parseDeliveryLimit(value string) (uint64, error) {
	if value == "-1" {
		return model.Unlimited, nil
	}
	redeliveries, err := parseInteger(value, 0)
	return redeliveries + 1, err
}

// describeQueue returns the reply to a GET or PUT. Clients require all of its fields, with exactly these types.
func describeQueue(address string, q *store.QueueInfo) amqp.Map {
	return amqp.Map{
		{Key: "name", Value: model.QueueName(address)},
		{Key: "vhost", Value: "/"},
		{Key: "type", Value: "quorum"},
		{Key: "durable", Value: true},
		{Key: "auto_delete", Value: false},
		{Key: "exclusive", Value: false},
		{Key: "arguments", Value: describeLimits(&q.Limits)},
		{Key: "leader", Value: ""},                                      // any member serves any queue, so clients need no hint where to connect
		{Key: "replicas", Value: amqp.Array{Constructor: []byte{0xa1}}}, // an empty array of strings
		{Key: "message_count", Value: q.Waiting},
		{Key: "consumer_count", Value: q.Consumers},
	}
}

// describeLimits returns the limits in force as arguments.
func describeLimits(l *model.Limits) (arguments amqp.Map) {
	add := func(name string, value any) { arguments = append(arguments, amqp.MapEntry{Key: name, Value: value}) }
	add("x-queue-type", "quorum")
	for _, q := range quantities {
		if n := *q.at(l); n != 0 {
			add(q.name, int64(min(n, math.MaxInt64)))
		}
	}
	for name, overflow := range overflows {
		if l.Overflow == overflow {
			add("x-overflow", name)
		}
	}
	if n := l.MaxFailures(); n != 0 {
		add("x-delivery-limit", int64(n-1))
	}
	if l.MaxActiveConsumers == 1 {
		add("x-single-active-consumer", true)
	}
	if l.PriorityDelivery == model.On {
		add("x-max-priority", int64(9))
	}
	return arguments
}
