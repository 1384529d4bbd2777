package system

import (
	"context"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// stray is a message to a new address that has no backlog, no subscriber and no type in the policy.
type stray struct {
	address string
	kind    strayKind
	node    string
	used    period // from the first step to the outcome
	state   amqp.DeliveryState
	err     error // why there is no outcome, or why the commit has failed
}

type strayKind string

const (
	plainStray       strayKind = "durable"
	transactedStray  strayKind = "durable, in a transaction"
	transientStray   strayKind = "not durable"
	topicStray       strayKind = "durable, for a topic"
	unsubscribeStray strayKind = "durable, just after the only subscriber has left"
)

// sendStrays sends one stray after another, until the faults end.
func (a actor) sendStrays() {
	count := 0
	a.repeat(a.calm, func() {
		count++
		s := &stray{address: fmt.Sprint(a.plan.prefix, "stray.", count), node: a.anyNode(), used: period{began: a.history.now()}}
		s.kind = oneOf(a.random, plainStray, plainStray, transactedStray, transientStray, topicStray, unsubscribeStray)
		if s.kind == transactedStray {
			s.node = a.interiorNode()
		}
		if s.kind == unsubscribeStray && a.subscribeBriefly(a.calm, s.address) != nil {
			return
		}
		s.state, s.err = a.sendStray(a.calm, s)
		s.used.ended = a.history.now()
		a.history.record(func() { a.history.strays = append(a.history.strays, s) })
	})
}

// subscribeBriefly stays subscribed for long enough that all routers learn of it, and then until they know that it has left.
func (a actor) subscribeBriefly(ctx context.Context, address string) error {
	c, err := a.connect(ctx, a.plan.sender(), a.anyNode(), nil)
	if err != nil {
		return err
	}
	// The store holds a shared subscription, even if it is not durable, so routers learn of its end in another way.
	capabilities := oneOf(a.random, nil, []amqp.Symbol{"shared", "global"})
	_, err = c.Receiver(ctx, amqp.Attach{Name: address, Source: &amqp.Source{Address: address, Capabilities: capabilities}}, 1)
	sleep(ctx, time.Second)
	c.Abort()
	sleep(ctx, time.Second)
	return err
}

func (a actor) sendStray(ctx context.Context, s *stray) (amqp.DeliveryState, error) {
	c, err := a.connect(ctx, a.plan.sender(), s.node, nil)
	if err != nil {
		return nil, err
	}
	defer c.Abort()
	m := &amqp.Message{Header: &amqp.Header{Durable: s.kind != transientStray}, Properties: &amqp.Properties{To: s.address}, Value: "stray"}
	var capabilities []amqp.Symbol
	if s.kind == topicStray {
		capabilities = []amqp.Symbol{"topic"}
	}
	out, err := c.Sender(ctx, oneOf(a.random, s.address, ""), capabilities...)
	switch {
	case err != nil:
		return nil, err
	case s.kind == transactedStray:
		return c.commitStray(ctx, out, m)
	}
	return out.Transfer(ctx, endpoint.Outgoing{Tail: m.Append(nil)})
}

func (c *client) commitStray(ctx context.Context, out *endpointtest.Sender, m *amqp.Message) (amqp.DeliveryState, error) {
	if err := c.AttachCoordinator(ctx); err != nil {
		return nil, err
	}
	open, err := c.Declare(ctx)
	if err == nil {
		err = open.Send(ctx, out, m)
	}
	if err == nil {
		err = open.Commit(ctx)
	}
	if err != nil {
		return nil, err
	}
	return amqp.Accepted{}, nil
}

// G19: a durable message that can reach no one is never accepted, unless its address is known to be a topic. G16: then it is.
func (c checker) onlyTopicsDiscard(s *stray) {
	_, isAccepted := s.state.(amqp.Accepted)
	rejection, _ := s.state.(amqp.Rejected)
	mustBeRefused := s.kind == plainStray || s.kind == transactedStray
	switch {
	case mustBeRefused && isAccepted:
		c.violation(fmt.Sprintf("G19: a message that can reach no one was accepted: %+v", *s))
	case mustBeRefused || !isUnrouted(rejection.Error):
	case s.kind != unsubscribeStray || !c.allows(c.forgottenTopicException(s)):
		c.violation(fmt.Sprintf("G16: a message was rejected for lack of a subscriber: %+v", *s))
	}
}

func isUnrouted(err *amqp.Error) bool {
	return err != nil && err.Condition == amqp.ErrCondNotFound && err.Info["reason"] == "unrouted"
}
