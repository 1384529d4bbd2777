package endpointtest

import (
	"context"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Management is a pair of links to /management, on which RabbitMQ's clients make requests. It is not safe for concurrent use.
type Management struct {
	requests *Sender
	replies  *Receiver
}

// Management attaches the pair of links to /management. A client can have only one pair.
func (c *Client) Management(ctx context.Context) (m Management, err error) {
	const address = "/management"
	if m.replies, err = c.Receiver(ctx, amqp.Attach{Name: address, Source: &amqp.Source{Address: address}}, 1); err != nil {
		return m, err
	}
	m.requests, err = c.AttachSender(ctx, amqp.Attach{Name: address, Source: &amqp.Source{}, Target: &amqp.Target{Address: address}})
	return m, err
}

// Request sends a request, and returns the HTTP status and the body of the reply.
func (m Management) Request(ctx context.Context, method, path string, body amqp.Map) (status string, reply any, err error) {
	request := &amqp.Message{Properties: &amqp.Properties{Subject: method, To: path}, Value: body}
	if _, err := m.requests.Send(ctx, &endpoint.Outgoing{Tail: request.Append(nil)}); err != nil {
		return "", nil, err
	}
	got, err := m.replies.Receive(ctx)
	if err != nil {
		return "", nil, err
	}
	return got.Properties.Subject, got.Value, nil
}
