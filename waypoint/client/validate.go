package client

// This file validates a message on the caller's goroutine, before the message is queued for sending. go-amqp panics on a nil
// pointer, and overflows the stack on a cyclic value. It encodes the message later, on the publisher's goroutine, where such a
// failure would crash the program.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"time"
	"unicode/utf8"

	goamqp "github.com/Azure/go-amqp"
)

var errZeroDelivery = errors.New("the Delivery is nil or was not received; get one from Consume or Receive, or use RunHandler in a test")

// check returns an error if d is nil, or if the caller has built d itself and has not passed it to RunHandler.
func (d *Delivery) check() error {
	isUsable := d != nil && (d.client != nil || d.recorder != nil)
	return errorIf(!isUsable, errZeroDelivery)
}

var errNilContext = errors.New("the context is nil; pass one such as context.Background()")

func checkContext(ctx context.Context) error { return errorIf(ctx == nil, errNilContext) }

func errorIf(condition bool, err error) error {
	if condition {
		return err
	}
	return nil
}

// validate returns an error that names the field if a field of m cannot be sent.
func (m *Message) validate() error {
	if m.Delay != 0 && m.Delay < time.Millisecond {
		return fmt.Errorf("Message.Delay is %v; use at least 1ms, or 0 for no delay", m.Delay)
	}
	if p := m.Priority; p != nil && (*p < 0 || *p > maxPriority) {
		return fmt.Errorf("Message.Priority is %d; use 0 to 9, or nil for the default of 4", *p)
	}
	return cmp.Or(
		checkTTL("Message.TTL", m.TTL),
		checkUTF8("Message.ID", m.ID),
		checkUTF8("Message.Subject", m.Subject),
		checkUTF8("Message.ContentType", m.ContentType),
		checkUTF8("Message.Group", m.Group),
		checkUTF8("Message.ReplyTo", m.ReplyTo),
		checkUTF8("Message.CorrelationID", m.CorrelationID),
		checkProperties("Message.Properties", m.Properties),
		checkBase(m.Base),
	)
}

func checkBase(base *goamqp.Message) error {
	if base == nil {
		return nil
	}
	err := cmp.Or(
		checkSection("Message.Base.DeliveryAnnotations", base.DeliveryAnnotations),
		checkSection("Message.Base.Annotations", base.Annotations),
		checkSection("Message.Base.Properties", base.Properties),
		checkProperties("Message.Base.ApplicationProperties", base.ApplicationProperties),
		checkSection("Message.Base.Footer", base.Footer),
		fieldError("Message.Base.Value", checkValue(base.Value)),
	)
	for _, section := range base.Sequence {
		err = cmp.Or(err, checkSection("Message.Base.Sequence", section))
	}
	if base.Header != nil {
		err = cmp.Or(err, checkTTL("Message.Base.Header.TTL", base.Header.TTL))
	}
	return err
}

func checkTTL(field string, ttl time.Duration) error {
	if ttl != 0 && (ttl < time.Millisecond || ttl > maxAMQPDuration) {
		return fmt.Errorf("%s is %v; use 1ms to 49 days, or 0 for no expiry", field, ttl)
	}
	return nil
}

func checkUTF8(field, text string) error {
	if !utf8.ValidString(text) {
		return fmt.Errorf("%s is %.100q; use valid UTF-8", field, text)
	}
	return nil
}

func checkProperties(field string, properties map[string]any) error {
	for key, value := range properties {
		if err := cmp.Or(checkUTF8("the key", key), checkValue(value)); err != nil {
			return fieldError(fmt.Sprintf("%s[%.100q]", field, key), err)
		}
	}
	return nil
}

// checkSection checks that a section can be encoded. section is a map, a slice or a pointer, and is nil if the message lacks the
// section.
func checkSection(field string, section any) error {
	if reflect.ValueOf(section).IsNil() {
		return nil
	}
	return fieldError(field, checkValue(section))
}

func fieldError(field string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s cannot be sent: %w", field, err)
}

// maxNesting is the deepest nesting of values that a node accepts.
const maxNesting = 128

// checkValue returns an error unless go-amqp can encode value. Values of uncommon types are checked by a trial encoding.
func checkValue(value any) (err error) {
	switch v := value.(type) {
	case nil, bool, int, int32, int64, uint32, uint64, float64, time.Time, []byte:
		return nil
	case string:
		return checkUTF8("the value", v)
	}
	if isDeeperThan(reflect.ValueOf(value), maxNesting) {
		return fmt.Errorf("the %T contains itself, or has more than %d levels; flatten it", value, maxNesting)
	}
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("encoding the %T failed (%v); replace nil pointers with nil or a value", value, reason)
		}
	}()
	if _, err := (&goamqp.Message{Value: value}).MarshalBinary(); err != nil {
		return fmt.Errorf("%w; use strings, booleans, numbers, times or byte slices", err)
	}
	return nil
}

// isDeeperThan reports whether v has more than the given levels of pointers and containers.
func isDeeperThan(v reflect.Value, levels int) bool {
	if levels < 0 {
		return true
	}
	switch v.Kind() {
	case reflect.Interface:
		return isDeeperThan(v.Elem(), levels)
	case reflect.Pointer:
		return isDeeperThan(v.Elem(), levels-1)
	case reflect.Map, reflect.Slice:
		if v.Type() == reflect.TypeFor[[]byte]() {
			return false // a byte slice has no nesting, and may be too long to iterate over
		}
		for key, element := range v.Seq2() {
			if isDeeperThan(key, levels-1) || isDeeperThan(element, levels-1) {
				return true
			}
		}
	case reflect.Struct:
		for field, element := range v.Fields() {
			if field.IsExported() && isDeeperThan(element, levels-1) {
				return true
			}
		}
	}
	return false
}
