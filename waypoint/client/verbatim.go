package client

// Message.Verbatim must bypass go-amqp's codec, because decoding and encoding again changes some messages: a symbol becomes a
// string, and a decimal causes an error. go-amqp has no API for sending encoded bytes, but lets a value encode itself. So
// Message.Verbatim is sent as a body value whose Marshal method replaces the whole contents of go-amqp's send buffer.

import (
	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
)

// sendBuffer has the methods of go-amqp's internal buffer that verbatimValue needs.
type sendBuffer interface {
	Reset()
	Append([]byte)
}

// verbatimValue is an encoded message. B is go-amqp's buffer type, which cannot be imported.
type verbatimValue[B sendBuffer] []byte

// Marshal replaces the contents of buffer with v. The buffer holds only the header that go-amqp has written for the body section,
// so nothing else is lost.
func (v verbatimValue[B]) Marshal(buffer B) error {
	buffer.Reset()
	buffer.Append(v)
	return nil
}

// newVerbatimValue returns a verbatimValue. The first argument only lets the compiler infer B.
func newVerbatimValue[B sendBuffer](_ func(*goamqp.Message, B) error, encoded []byte) verbatimValue[B] {
	return encoded
}

// verbatimToAMQP is toAMQP for a message with Verbatim set.
func (m *Message) verbatimToAMQP() *outgoing {
	out := &outgoing{chosenID: verbatimID(m.Verbatim)}
	out.setVerbatim(m.Verbatim)
	return out
}

func (o *outgoing) setVerbatim(encoded []byte) {
	o.verbatim = encoded
	o.Value = newVerbatimValue((*goamqp.Message).Marshal, encoded)
}

// verbatimID returns the message-id of an encoded message as text, or "" if the message has none or is malformed.
func verbatimID(encoded []byte) string {
	var s amqp.Sections
	if _, err := s.ScanHead(encoded); err != nil {
		return ""
	}
	raw, _ := s.Property(amqp.PropertyMessageID)
	id, _ := raw.Value()
	if uuid, ok := id.(amqp.UUID); ok {
		id = goamqp.UUID(uuid) // for the same text as in Message.Base
	}
	return chosenIDText(id)
}
