package client

// go-amqp changes some messages when it decodes and encodes them again: a symbol becomes a string, and a decimal is an error.
// It has no API for sending encoded bytes, but it lets a value encode itself. So Message.Verbatim is sent as a body value
// that replaces everything in go-amqp's send buffer.

import (
	"cmp"
	"fmt"
	"slices"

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

// Marshal is called by go-amqp, which has so far written only the start of a value section.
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
func (m *Message) verbatimToAMQP(ids *messageIDs) (*outgoing, error) {
	encoded, err := withMessageID(m.Verbatim, cmp.Or(m.ID, ids.next()))
	if err != nil {
		return nil, fmt.Errorf("Message.Verbatim is not an AMQP message: %w", err)
	}
	out := &outgoing{verbatimBytes: len(encoded)}
	out.Value = newVerbatimValue((*goamqp.Message).Marshal, encoded)
	return out, nil
}

// withMessageID gives an encoded message a message-id if it has none, because the node needs one to recognize a resend.
func withMessageID(encoded []byte, id string) ([]byte, error) {
	var sections amqp.Sections
	if err := sections.Scan(encoded); err != nil {
		return nil, err
	}
	if own, err := sections.Property(amqp.PropertyMessageID); err != nil || own != nil {
		return encoded, err
	}
	properties, err := sections.AppendPropertiesWith(nil, amqp.PropertyMessageID, amqp.AppendValue(nil, id))
	start := len(encoded) - len(sections.Tail())
	end := start + len(sections.Bytes(amqp.SectionProperties))
	return slices.Concat(encoded[:start], properties, encoded[end:]), err
}
