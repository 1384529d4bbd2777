package client

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Link properties of an attach. The limits are repeated in the answer's properties, as they are in force. "none" asks for no limit.
const (
	propertyPrefix       = "posthouse:"
	PropertySubscription = amqp.Symbol("posthouse:subscription") // the subscription's name, for clients with random container-ids
	PropertyMaxMessages  = amqp.Symbol("posthouse:max-messages") // a number
	PropertyMaxBytes     = amqp.Symbol("posthouse:max-bytes")    // a number, or a string with a unit: "64MiB"
	PropertyMaxAge       = amqp.Symbol("posthouse:max-age")      // milliseconds, or a string with a unit: "36h"
	PropertyMaxInFlight  = amqp.Symbol("posthouse:max-in-flight")
	PropertyOverflow     = amqp.Symbol("posthouse:overflow") // "drop-oldest", "drop-newest", "suspend" or "reject"
	PropertyOnClose      = amqp.Symbol("posthouse:on-close") // "keep" or "remove"

	PropertyMaxDeliveries = amqp.Symbol("posthouse:max-deliveries") // a number
	PropertyAckTimeout    = amqp.Symbol("posthouse:ack-timeout")    // as max-age
	PropertyExpiresAfter  = amqp.Symbol("posthouse:expires-after")  // likewise
)

// Properties of a flow, and of the attach's answer.
const (
	PropertyBacklogMessages = amqp.Symbol("posthouse:backlog-messages")
	PropertyBacklogBytes    = amqp.Symbol("posthouse:backlog-bytes")
	PropertyBacklogAge      = amqp.Symbol("posthouse:backlog-age") // milliseconds, of the oldest
	PropertyGapMessages     = amqp.Symbol("posthouse:gap-messages")
	PropertyGapTotal        = amqp.Symbol("posthouse:gap-total")
	// Of gap-total: what routers that were cut off when the subscription was made have let past it, at most; and how many of
	// them have not said yet how much.
	PropertyGapIsolated        = amqp.Symbol("posthouse:gap-isolated")
	PropertyGapIsolatedUnknown = amqp.Symbol("posthouse:gap-isolated-unknown")
	// Whether an operator has paused the subscription: its link stays, and gets nothing.
	PropertyPaused = amqp.Symbol("posthouse:paused")
)

// asked is what a subscriber asks for by link properties.
type asked struct {
	name   string
	limits model.Limits
}

// parseProperties reads the link properties that are ours. Errors are *amqp.Error, and name the property.
func parseProperties(props map[amqp.Symbol]any) (asked, error) {
	var a asked
	for key, value := range props {
		if !strings.HasPrefix(string(key), propertyPrefix) {
			continue
		}
		var err error
		switch key {
		case PropertySubscription:
			a.name, err = textOf(value)
			if err == nil && a.name == "" {
				err = fmt.Errorf("is empty")
			}
		case PropertyMaxMessages:
			a.limits.MaxMessages, err = limitOf(countOf, value)
		case PropertyMaxBytes:
			a.limits.MaxBytes, err = limitOf(bytesOf, value)
		case PropertyMaxAge:
			a.limits.MaxAgeMS, err = limitOf(millisOf, value)
		case PropertyMaxInFlight:
			a.limits.MaxInFlight, err = countOf(value)
		case PropertyMaxDeliveries:
			a.limits.MaxDeliveries, err = limitOf(countOf, value)
		case PropertyAckTimeout:
			a.limits.AckTimeoutMS, err = limitOf(millisOf, value)
		case PropertyExpiresAfter:
			a.limits.ExpiresAfterMS, err = limitOf(millisOf, value)
		case PropertyOverflow:
			var s string
			if s, err = textOf(value); err == nil {
				a.limits.Overflow, err = model.ParseOverflow(s)
			}
		case PropertyOnClose:
			var s string
			if s, err = textOf(value); err == nil && s != "keep" && s != "remove" {
				err = fmt.Errorf("%q: must be keep or remove", s)
			}
		default:
			err = fmt.Errorf("is not known; known are subscription, max-messages, max-bytes, max-age, max-in-flight, max-deliveries, ack-timeout, expires-after, overflow and on-close")
		}
		if err != nil {
			return asked{}, propertyError(amqp.ErrCondInvalidField, key, err.Error())
		}
	}
	return a, nil
}

func propertyError(condition amqp.Symbol, key amqp.Symbol, text string) *amqp.Error {
	e := amqp.Errorf(condition, "link property %s: %s", key, text)
	e.Info = map[amqp.Symbol]any{"property": string(key)}
	return e
}

// keepsOnClose tells whether a closing detach leaves the subscription.
func keepsOnClose(props map[amqp.Symbol]any) bool {
	s, err := textOf(props[PropertyOnClose])
	return err == nil && s == "keep"
}

func textOf(v any) (string, error) {
	switch v := v.(type) {
	case string:
		return v, nil
	case amqp.Symbol:
		return string(v), nil
	}
	return "", fmt.Errorf("must be a string")
}

// limitOf reads a limit as read does, or that there is to be none.
func limitOf(read func(any) (uint64, error), v any) (uint64, error) {
	if s, err := textOf(v); err == nil && s == "none" {
		return model.Unlimited, nil
	}
	return read(v)
}

// countOf reads a number of at least 1 from any of the integer types that clients choose, or from digits.
func countOf(v any) (uint64, error) {
	var n int64
	switch v := v.(type) {
	case uint8:
		n = int64(v)
	case uint16:
		n = int64(v)
	case uint32:
		n = int64(v)
	case uint64:
		if v >= model.Unlimited>>1 {
			return 0, fmt.Errorf("%d is too much", v)
		}
		n = int64(v)
	case int8:
		n = int64(v)
	case int16:
		n = int64(v)
	case int32:
		n = int64(v)
	case int64:
		n = v
	default:
		s, err := textOf(v)
		if err != nil {
			return 0, fmt.Errorf("must be an integer")
		}
		if n, err = strconv.ParseInt(s, 10, 64); err != nil {
			return 0, fmt.Errorf("%q is not an integer", s)
		}
	}
	if n < 1 {
		return 0, fmt.Errorf("%d: must be at least 1", n)
	}
	return uint64(n), nil
}

// bytesOf reads a size of at least 1 byte.
func bytesOf(v any) (uint64, error) {
	s, err := textOf(v)
	if err != nil {
		return countOf(v)
	}
	n, err := model.ParseSize(s)
	if err != nil {
		return 0, err
	}
	return countOf(n)
}

// millisOf reads an age: milliseconds, or a duration of at least one.
func millisOf(v any) (uint64, error) {
	s, err := textOf(v)
	if err != nil {
		return countOf(v)
	}
	if _, err := strconv.ParseInt(s, 10, 64); err == nil {
		return countOf(s)
	}
	d, err := model.ParseDuration(s)
	if err != nil {
		return 0, err
	}
	if d < time.Millisecond {
		return 0, fmt.Errorf("%q: must be at least 1ms", s)
	}
	return uint64(d.Milliseconds()), nil
}

func limitsOf(l *model.Limits) Limits {
	bound := func(n uint64) uint64 {
		if n == model.Unlimited {
			return 0
		}
		return n
	}
	duration := func(ms uint64) time.Duration {
		const longest = uint64(1<<63-1) / uint64(time.Millisecond)
		return time.Duration(min(bound(ms), longest)) * time.Millisecond
	}
	return Limits{
		MaxMessages: bound(l.MaxMessages), MaxBytes: bound(l.MaxBytes), MaxAge: duration(l.MaxAgeMS),
		MaxInFlight: bound(l.MaxInFlight), Overflow: l.Overflow.String(),
		MaxDeliveries: bound(l.MaxDeliveries), AckTimeout: duration(l.AckTimeoutMS), ExpiresAfter: duration(l.ExpiresAfterMS),
	}
}

func stateOf(s *rpc.SubscriptionStatus) SubscriptionState {
	return SubscriptionState{
		Messages: s.Messages, Bytes: s.Bytes, Oldest: time.Duration(s.OldestMs) * time.Millisecond,
		GapMessages: s.GapMessages, GapTotal: s.GapTotal, Limits: limitsOf(&s.Limits), Paused: s.PausedUntil != 0,
	}
}

// attachProperties are for the attach's answer.
func attachProperties(name string, l Limits, s SubscriptionState) map[amqp.Symbol]any {
	p := s.FlowProperties()
	p[PropertySubscription] = name
	p[PropertyOverflow] = l.Overflow
	for key, n := range map[amqp.Symbol]uint64{
		PropertyMaxMessages: l.MaxMessages, PropertyMaxBytes: l.MaxBytes, PropertyMaxAge: uint64(l.MaxAge.Milliseconds()), PropertyMaxInFlight: l.MaxInFlight,
		PropertyMaxDeliveries: l.MaxDeliveries, PropertyAckTimeout: uint64(l.AckTimeout.Milliseconds()), PropertyExpiresAfter: uint64(l.ExpiresAfter.Milliseconds()),
	} {
		if n != 0 {
			p[key] = n
		}
	}
	return p
}

// FlowProperties are for the flow's properties: some clients can't read anything else.
func (s SubscriptionState) FlowProperties() map[amqp.Symbol]any {
	return map[amqp.Symbol]any{
		PropertyBacklogMessages: s.Messages, PropertyBacklogBytes: s.Bytes, PropertyBacklogAge: uint64(s.Oldest.Milliseconds()),
		PropertyGapMessages: s.GapMessages, PropertyGapTotal: s.GapTotal,
		PropertyGapIsolated: s.Isolated, PropertyGapIsolatedUnknown: s.IsolatedUnknown,
		PropertyPaused: s.Paused,
	}
}
