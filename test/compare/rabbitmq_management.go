package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// management is a connection with a pair of links to RabbitMQ's /management address.
type management struct {
	requests *endpointtest.Sender
	replies  *endpointtest.Receiver
	close    func()
}

// manage connects to the node that is to lead the queues, because a queue's first leader is the node that declares it.
func (r *rabbit) manage() (*management, error) {
	const address = "/management"
	c, err := r.connect(rabbitLeader, 2, func(error) {}) // a lost link fails the next request
	if err != nil {
		return nil, err
	}
	pair := amqp.Attach{
		Name:          "management",
		SndSettleMode: amqp.SenderSettled,
		Source:        &amqp.Source{Address: address},
		Target:        &amqp.Target{Address: address},
		Properties:    map[amqp.Symbol]any{"paired": true},
	}
	m := &management{close: c.Close}
	if m.requests, err = c.AttachSender(context.Background(), pair); err != nil {
		return nil, err
	}
	if m.replies, err = c.StartReceiver(pair, endpointtest.ReceiverOptions{}); err != nil {
		return nil, err
	}
	_, err = m.replies.Attached(context.Background())
	return m, err
}

// request returns the body of the reply, or an error unless the reply's status is 2xx.
func (m *management) request(method, path string, body any) (amqp.Map, error) {
	ctx := context.Background()
	request := amqp.Message{
		Properties: &amqp.Properties{MessageID: path, Subject: method, To: path, ReplyTo: "$me"},
		Value:      body,
	}
	m.replies.Link.Grant(1, nil)
	if _, err := m.requests.Send(ctx, &endpoint.Outgoing{Tail: request.Append(nil)}); err != nil {
		return nil, fmt.Errorf("%s %s: %w", method, path, err)
	}
	reply, err := m.replies.Receive(ctx)
	if err != nil {
		return nil, fmt.Errorf("%s %s: %w", method, path, err)
	}
	if status := reply.Properties.Subject; !strings.HasPrefix(status, "2") {
		return nil, fmt.Errorf("%s %s: status %s: %v", method, path, status, reply.Value)
	}
	fields, _ := reply.Value.(amqp.Map)
	return fields, nil
}

// queueState is what RabbitMQ reports about a quorum queue.
type queueState struct {
	messages  uint64 // without those that a consumer holds
	consumers uint32
	leader    string
	replicas  int
}

func (m *management) queueState(address string) (queueState, error) {
	reply, err := m.request("GET", address, nil)
	if err != nil {
		return queueState{}, err
	}
	messages, hasMessages := field[uint64](reply, "message_count")
	consumers, hasConsumers := field[uint32](reply, "consumer_count")
	leader, hasLeader := field[string](reply, "leader")
	replicas, hasReplicas := field[amqp.Array](reply, "replicas")
	if !hasMessages || !hasConsumers || !hasLeader || !hasReplicas {
		return queueState{}, fmt.Errorf("GET %s: unexpected reply %#v", address, reply)
	}
	return queueState{messages, consumers, leader, len(replicas.Items)}, nil
}

// field returns the value of a key, and whether the map has the key with a value of type T.
func field[T any](m amqp.Map, key string) (T, bool) {
	value, _ := m.Get(key)
	typed, ok := value.(T)
	return typed, ok
}
