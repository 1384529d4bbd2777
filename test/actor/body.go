package actor

import (
	"bytes"
	"encoding/binary"
	"fmt"

	goamqp "github.com/Azure/go-amqp"
)

// body is the id, and as many bytes made from it as are wanted.
func body(id string, size int) []byte {
	size = max(size, len(id)+1)
	b := make([]byte, 0, size+7)
	b = append(append(b, id...), '\n')
	state := uint64(14695981039346656037)
	for _, c := range []byte(id) {
		state = (state ^ uint64(c)) * 1099511628211
	}
	for state |= 1; len(b) < size; { // xorshift: as good as random to who compresses, and made at once
		state ^= state << 13
		state ^= state >> 7
		state ^= state << 17
		b = binary.LittleEndian.AppendUint64(b, state)
	}
	return b[:size]
}

// message is one that carries its id twice, where routers look and where they don't.
func message(id string, size int, durable bool) *goamqp.Message {
	return &goamqp.Message{
		Header:     &goamqp.MessageHeader{Durable: durable},
		Properties: &goamqp.MessageProperties{MessageID: id},
		Data:       [][]byte{body(id, size)},
	}
}

// idOf reads a message's id and makes sure that it is whole.
func idOf(m *goamqp.Message) (string, error) {
	if m.Properties == nil {
		return "", fmt.Errorf("a message without properties")
	}
	id, ok := m.Properties.MessageID.(string)
	if _, numbered := m.Properties.MessageID.(uint64); numbered { // a Producer's
		first, _, _ := bytes.Cut(m.GetData(), []byte{'\n'})
		id, ok = string(first), true
	}
	if !ok {
		return "", fmt.Errorf("message-id %v is no string", m.Properties.MessageID)
	}
	if got := m.GetData(); !bytes.Equal(got, body(id, len(got))) || len(got) <= len(id) {
		return id, fmt.Errorf("message %s: the body of %d bytes is not what was sent", id, len(got))
	}
	return id, nil
}
