package client

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// This also checks that the current version of go-amqp still lets a value replace its send buffer.
func TestVerbatimMessageIsSentUnchanged(t *testing.T) {
	for _, properties := range []*amqp.Properties{nil, {Subject: "s"}, {MessageID: uint64(7)}} {
		m := amqp.Message{
			MessageAnnotations:    amqp.Map{{Key: amqp.Symbol("x-opt-kind"), Value: amqp.Symbol("job")}},
			Properties:            properties,
			ApplicationProperties: amqp.Map{{Key: "z", Value: amqp.Symbol("not a string")}, {Key: "a", Value: nil}},
			Footer:                amqp.Map{{Key: amqp.Symbol("x-hash"), Value: []byte{1}}},
		}
		want := m.Append(nil)
		out, err := (&Message{Verbatim: want}).toAMQP(new(messageIDs))
		if err != nil {
			t.Fatal(err)
		}
		if sent, err := out.MarshalBinary(); err != nil || !bytes.Equal(sent, want) {
			t.Errorf("sent %x (%v), want %x", sent, err, want)
		}
	}
}
