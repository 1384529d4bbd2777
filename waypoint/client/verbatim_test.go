package client

import (
	"bytes"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// This also checks that the current version of go-amqp still lets a value replace its send buffer.
func TestVerbatimMessageChangesOnlyByAMissingID(t *testing.T) {
	encode := func(properties *amqp.Properties) []byte {
		m := amqp.Message{
			MessageAnnotations:    amqp.Map{{Key: amqp.Symbol("x-opt-kind"), Value: amqp.Symbol("job")}},
			Properties:            properties,
			ApplicationProperties: amqp.Map{{Key: "z", Value: amqp.Symbol("not a string")}, {Key: "a", Value: nil}},
			Footer:                amqp.Map{{Key: amqp.Symbol("x-hash"), Value: []byte{1}}},
		}
		return m.Append(nil)
	}
	send := func(verbatim []byte) []byte {
		t.Helper()
		out, err := (&Message{Verbatim: verbatim, ID: "given"}).toAMQP(new(messageIDs))
		if err != nil {
			t.Fatal(err)
		}
		sent, err := out.MarshalBinary()
		if err != nil {
			t.Fatal(err)
		}
		return sent
	}

	withID := encode(&amqp.Properties{MessageID: uint64(7)})
	if sent := send(withID); !bytes.Equal(sent, withID) {
		t.Errorf("sent %x, want %x", sent, withID)
	}
	for _, x := range []struct{ original, want *amqp.Properties }{
		{nil, &amqp.Properties{MessageID: "given"}},
		{&amqp.Properties{Subject: "s"}, &amqp.Properties{MessageID: "given", Subject: "s"}},
	} {
		sent, err := amqp.DecodeMessage(send(encode(x.original)))
		if err != nil || !bytes.Equal(sent.Append(nil), encode(x.want)) {
			t.Errorf("sent %+v (%v), want only the properties changed to %+v", sent, err, x.want)
		}
	}
}
