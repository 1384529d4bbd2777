package message

import (
	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/waypoint/client"
)

// Decode is [client.Decode], except that a body that go-amqp cannot represent is replaced by a description such as peek prints.
func Decode(encoded []byte) (*goamqp.Message, error) {
	m, err := client.Decode(encoded)
	if hasBody := m.Data != nil || m.Value != nil || m.Sequence != nil; err != nil && !hasBody {
		const maxDescribed = 64 << 10
		m.Value = transcript.Message(encoded[:min(len(encoded), maxDescribed)], maxDescribed).String()
	}
	return m, err
}
