package compat

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// newMessage returns the message that the options of send describe.
func newMessage(t *testing.T, body string, options map[string]string) *amqp.Message {
	milliseconds := func(value string) int64 {
		d, err := time.ParseDuration(value)
		noError(t, err)
		return d.Milliseconds()
	}
	m := &amqp.Message{Header: &amqp.Header{Durable: true, Priority: amqp.DefaultPriority}, Properties: &amqp.Properties{}, Value: body}
	for key, value := range options {
		switch key {
		case "id":
			m.Properties.MessageID = value
		case "group":
			m.Properties.GroupID = value
		case "priority":
			priority, err := strconv.ParseUint(value, 10, 8)
			noError(t, err)
			m.Header.Priority = uint8(priority)
		case "region", "last_value_key":
			m.ApplicationProperties = amqp.Map{{Key: key, Value: value}}
		case "footer":
			m.Footer = amqp.Map{{Key: amqp.Symbol("x-opt-footer"), Value: value}}
		case "ttl":
			m.Header.TTL = amqp.Some(uint32(milliseconds(value)))
		case "delay":
			m.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-delivery-delay"), Value: milliseconds(value)}}
		case "expires":
			date, err := time.Parse(time.DateOnly, value)
			noError(t, err)
			m.Properties.AbsoluteExpiryTime = amqp.Some(date.UnixMilli())
		case "kib":
			size, err := strconv.Atoi(value)
			noError(t, err)
			m.Data = [][]byte{largeBody(size << 10)}
		}
	}
	return m
}

// largeBody compresses well, but changes its hash if its parts are swapped.
func largeBody(size int) []byte {
	body := make([]byte, size)
	for i := range body {
		body[i] = byte(i >> 15)
	}
	return body
}

// describe returns a received message as text. It leaves out sequence numbers and times, which differ between the sets,
// and annotations that it does not know, which a later release may add.
func describe(m *amqp.Message) string {
	var b strings.Builder
	if data := bytes.Join(m.Data, nil); len(data) > 100 {
		fmt.Fprintf(&b, "%d bytes, SHA-256 %x", len(data), sha256.Sum256(data))
	} else if m.Data != nil {
		b.Write(data)
	} else {
		fmt.Fprint(&b, m.Value)
	}
	if h := m.Header; h != nil {
		addUnlessZero(&b, "redelivered", !h.FirstAcquirer)
		addUnlessZero(&b, "delivery-count", h.DeliveryCount)
		// The TTL shrinks while the nodes run.
		addUnlessZero(&b, "ttl", (time.Duration(h.TTL.Value) * time.Millisecond).Round(time.Hour))
	}
	if p := m.Properties; p != nil {
		addUnlessZero(&b, "id", p.MessageID)
		addUnlessZero(&b, "group", p.GroupID)
		addUnlessZero(&b, "expires", p.AbsoluteExpiryTime.Value)
	}
	addEntries(&b, m.ApplicationProperties, "region", "last_value_key")
	addEntries(&b, m.MessageAnnotations, "x-opt-reason", "x-opt-posthouse-address")
	addEntries(&b, m.Footer, "x-opt-footer")
	// After a restore every subscription reports a gap, but one without causes.
	if causes := innerMap(innerMap(m.MessageAnnotations, "x-opt-posthouse-gap"), "causes"); len(causes) > 0 {
		b.WriteString(" gap:")
		for _, cause := range causes {
			fmt.Fprintf(&b, " %v=%v", cause.Key, cause.Value)
		}
	}
	if letter := innerMap(m.MessageAnnotations, "x-opt-posthouse-dead-letter"); letter != nil {
		b.WriteString(" dead-letter:")
		addEntries(&b, letter, "reason", "address", "deliveries")
	}
	return b.String()
}

func addUnlessZero[T comparable](b *strings.Builder, name string, value T) {
	var zero T
	if value != zero {
		fmt.Fprintf(b, " %s=%v", name, value)
	}
}

func addEntries(b *strings.Builder, m amqp.Map, keys ...string) {
	for _, key := range keys {
		value, _ := m.Get(key)
		addUnlessZero(b, key, value)
	}
}

// innerMap returns the map under a key, or nil.
func innerMap(m amqp.Map, key string) amqp.Map {
	value, _ := m.Get(key)
	inner, _ := value.(amqp.Map)
	return inner
}
