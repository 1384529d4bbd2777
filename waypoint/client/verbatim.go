package client

// Message.Verbatim must bypass go-amqp's codec, because decoding and encoding again changes some messages: a symbol becomes a
// string, and a decimal causes an error. go-amqp has no API for sending encoded bytes, but lets a value encode itself. So
// Message.Verbatim is sent as a body value whose Marshal method replaces the whole contents of go-amqp's send buffer.

import goamqp "github.com/Azure/go-amqp"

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
	out := &outgoing{verbatimBytes: len(m.Verbatim)}
	out.Value = newVerbatimValue((*goamqp.Message).Marshal, m.Verbatim)
	return out
}
