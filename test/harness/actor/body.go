package actor

import (
	"bytes"
	"encoding/binary"
	"fmt"

	goamqp "github.com/Azure/go-amqp"
)

// body returns the ID followed by pseudo-random bytes that are derived from it.
func body(id string, size int) []byte {
	size = max(size, len(id)+1)
	b := make([]byte, 0, size+7)
	b = append(append(b, id...), '\n')
	state := uint64(14695981039346656037)
	for _, c := range []byte(id) {
		state = (state ^ uint64(c)) * 1099511628211
	}
	for state |= 1; len(b) < size; { // xorshift is fast and incompressible
		state ^= state << 13
		state ^= state >> 7
		state ^= state << 17
		b = binary.LittleEndian.AppendUint64(b, state)
	}
	return b[:size]
}

// message returns a message with the ID in both its properties and its body.
func message(id string, size int, durable bool) *goamqp.Message {
	return &goamqp.Message{
		Header:     &goamqp.MessageHeader{Durable: durable},
		Properties: &goamqp.MessageProperties{MessageID: id},
		Data:       [][]byte{body(id, size)},
	}
}

// idOf returns a message's ID, and an error if its body is corrupt.
func idOf(m *goamqp.Message) (string, error) {
	if m.Properties == nil {
		return "", fmt.Errorf("a message without properties")
	}
	id, ok := m.Properties.MessageID.(string)
	if _, numbered := m.Properties.MessageID.(uint64); numbered { // from a Producer
		first, _, _ := bytes.Cut(m.GetData(), []byte{'\n'})
		id, ok = string(first), true
	}
	if !ok {
		return "", fmt.Errorf("message-id %v is not a string", m.Properties.MessageID)
	}
	if got := m.GetData(); !bytes.Equal(got, body(id, len(got))) || len(got) <= len(id) {
		return id, fmt.Errorf("message %s: the body of %d bytes is corrupt", id, len(got))
	}
	return id, nil
}
