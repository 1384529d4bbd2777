package system

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// maxBurst is the most messages that a publisher sends before it waits for their outcomes.
const maxBurst = 8

// publisher sends bursts of messages to one flow, and reconnects from time to time.
type publisher struct {
	actor
	flow      *flow
	isAtSite  bool
	isPatient bool
	// producer is the name for deduplication. Only a publisher that has one resends, so no message may be stored twice.
	producer string

	address   string
	unsettled []*message
	// recent holds the latest messages that were accepted. They are all within the window of deduplication.
	recent []*message
}

// maxRecent bounds publisher.recent.
const maxRecent = 60

func (p *publisher) work(ctx context.Context) {
	p.repeat(ctx, func() {
		if len(p.unsettled) == 0 {
			p.address = p.newAddress(p.flow)
		}
		node := Site
		if !p.isAtSite {
			node = p.anyNode()
		}
		if len(p.unsettled) == 0 && len(p.recent) > 0 && p.plan.maybe(p.random, resends, 50) {
			p.repeatAccepted(ctx, node)
		}
		p.connectAndSend(ctx, node)
		if p.producer == "" {
			p.unsettled = nil
		}
	})
}

// newAddress returns an address of a flow. With patterns, that may be one which no node has seen.
func (a actor) newAddress(f *flow) string {
	if !f.isQueue && a.plan.maybe(a.random, patterns, 40) {
		return fmt.Sprint(f.namespace, ".new", a.IntN(1000))
	}
	return pick(a.random, f.addresses())
}

func (p *publisher) connectAndSend(ctx context.Context, node string) {
	var properties map[amqp.Symbol]any
	if !p.isPatient {
		properties = map[amqp.Symbol]any{"posthouse:outage": "reject"}
	}
	c, err := p.connect(ctx, p.plan.sender(), node, properties)
	if err != nil {
		return
	}
	defer c.Abort()
	attached := p.history.now()
	// The last burst gets its outcomes although ctx is done.
	s, err := p.attach(context.WithoutCancel(ctx), c, p.address)
	if err == nil {
		err = p.sendBursts(ctx, c, s)
	}
	if err == nil {
		c.Close()
	} else if p.isPatient {
		c.noteLinkEnd(linkEnd{flow: p.flow, link: period{began: attached}})
	}
}

// repeatAccepted sends some accepted messages again, as a publisher does that has crashed before it could record their
// outcomes. The outcomes of the repetitions do not matter, because the messages are stored already.
func (p *publisher) repeatAccepted(ctx context.Context, node string) {
	address := pick(p.random, p.recent).address
	c, err := p.connect(ctx, p.plan.sender(), node, nil)
	if err != nil {
		return
	}
	defer c.Abort()
	s, err := p.attach(ctx, c, address)
	if err != nil {
		return
	}
	for _, m := range p.recent {
		if m.address != address || m.wasRepeated() || !p.chance(25) {
			continue
		}
		p.history.record(func() { m.repeated = period{p.history.now(), never} })
		if _, err := s.Transfer(ctx, endpoint.Outgoing{Tail: m.encode().Append(nil)}); err != nil {
			return
		}
		if node != Site { // the site forwards the message at some later time
			p.history.stamp(&m.repeated.ended)
		}
	}
}

// remember adds the messages that were accepted to publisher.recent.
func (p *publisher) remember(messages []*message) {
	for _, m := range messages {
		if p.producer != "" && m.outcome == accepted {
			p.recent = append(p.recent, m)
		}
	}
	p.recent = p.recent[max(len(p.recent)-maxRecent, 0):]
}

func (p *publisher) attach(ctx context.Context, c *client, address string) (*endpointtest.Sender, error) {
	attach := amqp.Attach{Source: &amqp.Source{}, Target: &amqp.Target{Address: address}}
	if p.chance(50) {
		attach.Target.Capabilities = []amqp.Symbol{"topic"}
		if p.flow.isQueue {
			attach.Target.Capabilities = []amqp.Symbol{"queue"}
		}
	}
	if p.flow.isExchange && p.chance(50) {
		attach.Target.Address = "/" + address // as RabbitMQ's clients spell it
	}
	if p.producer != "" {
		attach.Properties = map[amqp.Symbol]any{"posthouse:producer": p.producer}
	}
	return c.AttachSender(ctx, attach)
}

func (p *publisher) sendBursts(ctx context.Context, c *client, s *endpointtest.Sender) error {
	link := p.history.newLink()
	for bursts := 1 + p.IntN(20); bursts > 0; bursts-- {
		if len(p.unsettled) == 0 {
			for range 1 + p.IntN(maxBurst) {
				m := p.plan.newMessage(p.random, p.flow, p.address)
				m.isPatient = p.isPatient
				p.unsettled = append(p.unsettled, m)
			}
		}
		err := c.sendAll(context.WithoutCancel(ctx), s, link, p.unsettled)
		p.history.record(func() {
			p.remember(p.unsettled)
			p.unsettled = slices.DeleteFunc(p.unsettled, func(m *message) bool { return m.link != 0 && m.sent.ended != never })
		})
		// After a lost outcome, a resend on the same link would follow later messages.
		if err != nil || len(p.unsettled) > 0 || !sleep(ctx, p.between(0, 1500*time.Millisecond)) {
			return err
		}
	}
	return nil
}

// sendAll sends messages, and records their outcomes.
func (c *client) sendAll(ctx context.Context, s *endpointtest.Sender, link int, messages []*message) error {
	settled := make(chan struct{}, len(messages))
	s.OnOutcome = func(o *endpoint.Outcome) {
		c.history.record(func() { o.Cookie.(*message).settle(o.State, c.history.now()) })
		settled <- struct{}{}
	}
	for _, m := range messages {
		isFirstSend := m.link == 0
		if isFirstSend {
			m.link = link
			c.history.add(m)
		}
		c.history.record(func() { m.node, m.wasResent = c.node, !isFirstSend })
		if _, err := s.Send(ctx, &endpoint.Outgoing{Tail: m.encode().Append(nil), Cookie: m}); err != nil {
			return err
		}
	}
	timeout := time.After(c.Timeout)
	for range messages {
		select {
		case <-settled:
		case <-timeout:
			return endpointtest.ErrTimeout
		}
	}
	// The outcomes of a lost link come just before its end.
	time.Sleep(time.Millisecond)
	return s.Err()
}

// settle records the state with which a node has settled the message. It is nil if the link was lost.
func (m *message) settle(state amqp.DeliveryState, now moment) {
	switch state := state.(type) {
	case amqp.Accepted:
		m.outcome = accepted
	case amqp.Released:
		m.outcome = released
	case amqp.Rejected:
		m.outcome = rejected
		m.refusal = state.Error
	default:
		return
	}
	m.sent.ended = now
}

// publishInTransactions sends a few messages to two flows in each transaction. The flows may be in different shards.
func (a actor) publishInTransactions(ctx context.Context) {
	a.repeat(ctx, func() {
		c, err := a.connect(ctx, a.plan.sender(), a.interiorNode(), nil)
		if err != nil {
			return
		}
		defer c.Abort()
		end := linkEnd{link: period{began: a.history.now()}}
		if a.sendTransactions(ctx, c, pick(a.random, a.plan.flows), pick(a.random, a.plan.flows)) != nil {
			c.noteLinkEnd(end)
		}
	})
}

// target is a link of a transacted publisher.
type target struct {
	flow    *flow
	address string
	sender  *endpointtest.Sender
	link    int
}

func (a actor) sendTransactions(ctx context.Context, c *client, flows ...*flow) error {
	if err := c.AttachCoordinator(ctx); err != nil {
		return err
	}
	var targets []target
	for _, f := range flows {
		address := a.newAddress(f)
		s, err := c.Sender(ctx, address)
		if err != nil {
			return err
		}
		targets = append(targets, target{f, address, s, a.history.newLink()})
	}
	for left := 1 + a.IntN(10); left > 0 && sleep(ctx, a.between(0, 500*time.Millisecond)); left-- {
		if err := a.sendTransaction(ctx, c, targets); err != nil {
			return err
		}
	}
	return nil
}

func (a actor) sendTransaction(ctx context.Context, c *client, targets []target) error {
	open, err := c.Declare(ctx)
	if err != nil {
		return err
	}
	txn := &transaction{outcome: rejected}
	for range 1 + a.IntN(4) {
		t := pick(a.random, targets)
		m := a.plan.newMessage(a.random, t.flow, t.address)
		m.link, m.txn = t.link, txn
		err := c.post(ctx, open, t.sender, m)
		wasRejected := err != nil && t.sender.Err() == nil
		if wasRejected {
			return open.Rollback(ctx)
		} else if err != nil {
			return err
		}
	}
	// An outage may begin while the transaction is open.
	time.Sleep(a.between(0, time.Second))
	if a.chance(15) {
		return open.Rollback(ctx)
	}
	return c.commit(ctx, open, txn)
}
