package compat

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// arguments are those of send and receive: ADDRESS WORD... KEY=VALUE...
type arguments struct {
	address string
	words   []string
	options map[string]string
}

func parseArguments(args []string) arguments {
	a := arguments{address: args[0], options: map[string]string{}}
	for _, arg := range args[1:] {
		if key, value, ok := strings.Cut(arg, "="); ok {
			a.options[key] = value
		} else {
			a.words = append(a.words, arg)
		}
	}
	return a
}

// linkProperties returns the options that begin with "posthouse:".
func (a arguments) linkProperties() map[amqp.Symbol]any {
	properties := map[amqp.Symbol]any{}
	for key, value := range a.options {
		if strings.HasPrefix(key, "posthouse:") {
			properties[amqp.Symbol(key)] = value
		}
	}
	return properties
}

// connect logs in at the hub with the options "user" and "password", or connects to the site with at=site.
// With connection=keep, done leaves the connection open until the nodes are killed.
func (s *script) connect(ctx context.Context, a arguments) (c *endpointtest.Client, done func(), err error) {
	login := &endpoint.Credentials{User: cmp.Or(a.options["user"], "app"), Password: cmp.Or(a.options["password"], password)}
	node := s.node()
	if a.options["at"] == "site" {
		node = s.site.Nodes[0]
		login = &endpoint.Credentials{}
	}
	c, err = endpointtest.Dial(ctx, node.AMQP, endpoint.Config{ContainerID: cmp.Or(a.options["container"], "client"), SASL: login})
	if err != nil {
		return nil, nil, err
	}
	if a.options["connection"] == "keep" {
		return c, func() { s.t.Cleanup(c.Abort) }, nil
	}
	return c, c.Close, nil
}

// manage makes a request to /management, and prints its status. The options are the fields of the body.
func (s *script) manage(ctx context.Context, method string, a arguments) error {
	c, done, err := s.connect(ctx, a)
	if err != nil {
		return err
	}
	defer done()
	m, err := c.Management(ctx)
	if err != nil {
		return err
	}
	body := amqp.Map{}
	for field, value := range a.options {
		if field != "connection" {
			body = append(body, amqp.MapEntry{Key: field, Value: value})
		}
	}
	status, _, err := m.Request(ctx, method, a.address, body)
	s.println(status)
	return err
}

// send publishes one message for each word, and prints the refusals.
func (s *script) send(ctx context.Context, a arguments) error {
	c, done, err := s.connect(ctx, a)
	if err != nil {
		return err
	}
	defer done()
	target := &amqp.Target{Address: a.address}
	if capability := a.options["capability"]; capability != "" {
		target.Capabilities = []amqp.Symbol{amqp.Symbol(capability)}
	}
	sender, err := c.AttachSender(ctx, amqp.Attach{Source: &amqp.Source{}, Target: target, Properties: a.linkProperties()})
	if refusal, ok := errors.AsType[*amqp.Error](err); ok {
		s.println("refused:", refusal.Condition)
		return nil
	}
	if err != nil {
		return err
	}
	for _, body := range a.words {
		outcome, err := sender.Transfer(ctx, endpoint.Outgoing{Tail: newMessage(s.t, body, a.options).Append(nil)})
		if err != nil {
			return err
		}
		switch outcome := outcome.(type) {
		case amqp.Accepted:
		case amqp.Rejected:
			s.println(body, "rejected:", outcome.Error.Info["reason"])
		default:
			return fmt.Errorf("%s has the outcome %T", body, outcome)
		}
	}
	return nil
}

var outcomes = map[string]amqp.DeliveryState{
	"accept":  amqp.Accepted{},
	"release": amqp.Released{},
	"reject":  amqp.Rejected{Error: &amqp.Error{Condition: "app:invalid", Description: "unreadable"}},
	"fail":    amqp.Modified{DeliveryFailed: true, MessageAnnotations: map[amqp.Symbol]any{"x-opt-reason": "busy"}},
}

// receive takes one message for each word, prints it, and gives it that outcome. The word "hold" gives it none, and "move"
// publishes it to the addresses in the option "to" and accepts it, in one transaction.
// Without words, receive accepts every message that is available.
func (s *script) receive(ctx context.Context, a arguments) error {
	c, done, err := s.connect(ctx, a)
	if err != nil {
		return err
	}
	defer done()
	receiver, err := c.StartReceiver(a.receiverAttach(), endpointtest.ReceiverOptions{Credit: uint32(len(a.words))})
	if err != nil {
		return err
	}
	if _, err := receiver.Attached(ctx); err != nil {
		return err
	}
	if len(a.words) == 0 {
		return s.drain(ctx, receiver)
	}
	// Settle only after the last message has arrived, so that none comes twice.
	var messages []*endpointtest.Message
	for range a.words {
		m, err := receiver.Receive(ctx)
		if err != nil {
			return err
		}
		s.println(describe(m.Message))
		messages = append(messages, m)
	}
	for i, word := range a.words {
		switch word {
		case "hold":
		case "move":
			if err := move(ctx, c, messages[i], strings.Split(a.options["to"], ",")); err != nil {
				return err
			}
		default:
			if outcomes[word] == nil || !messages[i].Settle(outcomes[word]) {
				return fmt.Errorf("cannot %s message %d", word, i+1)
			}
		}
	}
	return nil
}

// receiverAttach consumes from a queue, or from the durable subscription in the option "sub", "shared" or "link".
func (a arguments) receiverAttach() amqp.Attach {
	attach := amqp.Attach{
		Name: a.options["link"], Source: &amqp.Source{Address: a.address}, Target: &amqp.Target{},
		SndSettleMode: amqp.SenderUnsettled, Properties: a.linkProperties(),
	}
	attach.Source.DistributionMode = amqp.Symbol(a.options["mode"])
	if a.options["filter"] == "no-local" {
		noLocal := amqp.Described{Descriptor: amqp.FilterNoLocalCode, Value: []any{}}
		attach.Source.Filter = amqp.FilterSet{{Name: "no-local", Described: noLocal}}
	}
	name := cmp.Or(a.options["sub"], a.options["shared"])
	if name != "" {
		attach.Properties["posthouse:subscription"] = name
	}
	if a.options["shared"] != "" {
		attach.Properties["posthouse:shared"] = true
	}
	if name != "" || attach.Name != "" {
		attach.Source.Durable = amqp.DurabilityUnsettledState
		attach.Source.ExpiryPolicy = amqp.ExpireNever
	}
	return attach
}

// drain prints and accepts messages. It waits for as many as the script expects, and then asks whether there are more.
func (s *script) drain(ctx context.Context, receiver *endpointtest.Receiver) error {
	for missing := strings.Count(s.want, "\n"); ; missing-- {
		receiver.Link.Grant(1, nil)
		if missing <= 0 {
			receiver.Link.Drain(nil)
			if err := receiver.Drained(ctx); err != nil || receiver.Queued() == 0 {
				return err
			}
		}
		m, err := receiver.Receive(ctx)
		if err != nil {
			return err
		}
		s.println(describe(m.Message))
		m.Settle(amqp.Accepted{}) // reports false for a browser's copy, which the node has settled
	}
}

func move(ctx context.Context, c *endpointtest.Client, m *endpointtest.Message, queues []string) error {
	if err := c.AttachCoordinator(ctx); err != nil {
		return err
	}
	txn, err := c.Declare(ctx)
	if err != nil {
		return err
	}
	txn.Accept(m)
	for _, queue := range queues {
		sender, err := c.Sender(ctx, queue, "queue")
		if err != nil {
			return err
		}
		if err := txn.Send(ctx, sender, &amqp.Message{Value: m.Value}); err != nil {
			return err
		}
	}
	return txn.Commit(ctx)
}
