package management

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// quantities lists the queue arguments whose value maps directly to a field of model.Limits.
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

// declaration holds the properties that a client requests when declaring a queue.
type declaration struct {
	limits                model.Limits
	exclusive, autoDelete bool
}

// parseDeclaration decodes the body of a PUT for a queue. It refuses a request for any behavior that Posthouse does not provide.
func parseDeclaration(body any) (d declaration, _ *amqp.Error) {
	fields, arguments, err := parseFields(body, "durable", "exclusive", "auto_delete")
	if err != nil {
		return d, err
	}
	// The durable field is ignored, because every queue is durable. The reply always has durable set to true.
	d.exclusive = isSet(fields["exclusive"])
	d.autoDelete = isSet(fields["auto_delete"])
	if d.autoDelete && !d.exclusive {
		return d, invalidf("auto_delete is supported only for an exclusive queue; make it exclusive, or set x-expires instead")
	}
	for _, argument := range arguments {
		name, value := text(argument.Key), text(argument.Value)
		if err := setArgument(&d.limits, name, value); err != nil {
			return d, invalidf("argument %.100q is %.100q: %v", name, value, err)
		}
	}
	return d, nil
}

// parseFields returns the non-null fields of a request's body as text, and the body's arguments map. A field that is not in known
// is an error.
func parseFields(body any, known ...string) (fields map[string]string, arguments amqp.Map, _ *amqp.Error) {
	entries, isMap := body.(amqp.Map)
	if !isMap {
		return nil, nil, invalidf("the body of the request must be a map")
	}
	fields = map[string]string{}
	for _, entry := range entries {
		switch name := text(entry.Key); {
		case entry.Value == nil:
		case name == "arguments":
			if arguments, isMap = entry.Value.(amqp.Map); !isMap {
				return nil, nil, invalidf("arguments must be a map")
			}
		case slices.Contains(known, name):
			fields[name] = text(entry.Value)
		default:
			return nil, nil, invalidf("the field %.100q is not known; use %s and arguments", name, strings.Join(known, ", "))
		}
	}
	return fields, arguments, nil
}

func isSet(flag string) bool { return flag != "" && flag != "false" }

// text formats a value as a string, because clients use different AMQP types for the same integer or name.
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
		// Posthouse has a fixed number of priority levels, so any value other than 0 just enables priorities.
		var highest uint64
		if highest, err = parseInteger(value, 0); highest > 0 {
			l.PriorityDelivery = model.On
		}
	case "x-queue-type":
		if value != "quorum" && value != "classic" {
			return errors.New("use quorum or classic; instead of a stream, use a topic with retain-age in the policy")
		}
	case "x-queue-version", "x-queue-mode", "x-max-in-memory-length", "x-max-in-memory-bytes":
		// Ignored: these arguments tune RabbitMQ's storage, and do not affect messages.
	case "x-queue-leader-locator", "x-queue-master-locator", "x-quorum-initial-group-size", "x-quorum-target-group-size":
		// Ignored: these arguments place RabbitMQ's replicas. In Posthouse, cluster.replicas applies to all queues.
	case "x-dead-letter-exchange", "x-dead-letter-routing-key", "x-dead-letter-strategy":
		return errors.New("remove it, and set dead-letter-address in the policy")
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

// parseDeliveryLimit converts x-delivery-limit, which counts redeliveries, to max-deliveries, which also counts the first
// delivery.
func parseDeliveryLimit(value string) (uint64, error) {
	if value == "-1" {
		return model.Unlimited, nil
	}
	redeliveries, err := parseInteger(value, 0)
	return redeliveries + 1, err
}

// describeQueue returns the reply to a GET or PUT. Clients require every field, with exactly these types.
func (r *request) describeQueue(q *store.QueueInfo) amqp.Map {
	claim := r.claims.find(r.queue.Address)
	return amqp.Map{
		{Key: "name", Value: model.QueueName(r.queue.Address)},
		{Key: "vhost", Value: r.cfg.VirtualHost},
		{Key: "type", Value: "quorum"},
		{Key: "durable", Value: true},
		{Key: "auto_delete", Value: claim != nil && claim.autoDelete},
		{Key: "exclusive", Value: q.Exclusive},
		{Key: "arguments", Value: describeLimits(&q.Limits)},
		{Key: "leader", Value: ""},                                      // any member serves any queue, so clients need no hint where to connect
		{Key: "replicas", Value: amqp.Array{Constructor: []byte{0xa1}}}, // an empty array of strings
		{Key: "message_count", Value: q.Waiting},
		{Key: "consumer_count", Value: q.Consumers},
	}
}

// describeLimits returns a queue's effective limits as RabbitMQ arguments.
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
