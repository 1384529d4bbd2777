// Package endpointtest is a small AMQP client for tests that need transactions, which go-amqp lacks. Like Qpid JMS, it
// settles a message when it puts the outcome into a transaction.
//
//	c, err := endpointtest.Dial(ctx, "127.0.0.1:5672", nil)
//	in, err := c.Receiver(ctx, endpointtest.Queue("a"), 10)
//	out, err := c.Sender(ctx, "b", "queue")
//	t, err := c.Declare(ctx)
//	m, err := in.Receive(ctx)
//	t.Accept(m)
//	err = t.Send(ctx, out, m.Message)
//	err = t.Commit(ctx)
//
// An error that the server sends is an *amqp.Error. If Commit fails and RolledBack is false, the outcome is unknown.
package endpointtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// ErrLinkLost is the error of a link that ended without one from the server.
var ErrLinkLost = errors.New("endpointtest: the link has ended")

// RolledBack reports whether err, from Transaction.Commit, says that nothing of the transaction takes effect.
func RolledBack(err error) bool {
	var e *amqp.Error
	return errors.As(err, &e) && (e.Condition == amqp.ErrCondTransactionRollback || e.Condition == amqp.ErrCondTransactionTimeout)
}

// Client is a connection with one session and one coordinator link.
type Client struct {
	Conn        *endpoint.Conn
	Coordinator *Sender
	session     *endpoint.Session
	links       atomic.Int64
	done        chan struct{}
}

// Dial connects to host:port, and attaches a coordinator link. login is nil for an anonymous client.
func Dial(ctx context.Context, address string, login *endpoint.Credentials) (*Client, error) {
	c, err := Connect(ctx, address, login)
	if err != nil {
		return nil, err
	}
	if err := c.AttachCoordinator(ctx); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// AttachCoordinator attaches the link that Declare needs.
func (c *Client) AttachCoordinator(ctx context.Context) (err error) {
	c.Coordinator, err = c.AttachSender(ctx, amqp.Attach{
		Coordinator: &amqp.Coordinator{Capabilities: []amqp.Symbol{"amqp:local-transactions"}},
		Source:      &amqp.Source{Outcomes: []amqp.Symbol{amqp.OutcomeAccepted, amqp.OutcomeRejected}},
	})
	return err
}

// Connect is like Dial, but attaches no coordinator link. An edge would refuse that.
func Connect(ctx context.Context, address string, login *endpoint.Credentials) (*Client, error) {
	var dialer net.Dialer
	nc, err := dialer.DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return New(nc, login)
}

// New is like Connect, on a connection that the Client then owns.
func New(nc net.Conn, login *endpoint.Credentials) (_ *Client, err error) {
	if login == nil {
		login = &endpoint.Credentials{}
	}
	c := &Client{Conn: endpoint.Client(nc, endpoint.Config{ContainerID: "endpointtest", SASL: login}, handler{}), done: make(chan struct{})}
	if c.session, err = c.Conn.Begin(); err != nil {
		nc.Close()
		return nil, err
	}
	go func() {
		defer close(c.done)
		_ = c.Conn.Run(context.Background()) // the links report the failure
	}()
	return c, nil
}

// Close drops the connection, as a crash would.
func (c *Client) Close() {
	c.Conn.Abort()
	<-c.done
}

// link is the state that senders and receivers share.
type link struct {
	client   *Client
	attached chan struct{}
	ended    chan struct{}
	err      error // set before ended is closed
}

func (c *Client) newLink(a *amqp.Attach) link {
	if a.Name == "" {
		a.Name = fmt.Sprint("link-", c.links.Add(1))
	}
	return link{client: c, attached: make(chan struct{}), ended: make(chan struct{})}
}

func (l *link) state() *link { return l }

// Ended waits until the link has ended, and returns why.
func (l *link) Ended(ctx context.Context) error {
	_, err := await[struct{}](ctx, l, nil)
	return err
}

// await receives from ch, unless the link ends first.
func await[T any](ctx context.Context, l *link, ch <-chan T) (v T, err error) {
	select {
	case v = <-ch:
		return v, nil
	case <-ctx.Done():
		return v, ctx.Err()
	case <-l.ended:
	case <-l.client.done:
	}
	select {
	case v = <-ch:
		return v, nil
	default:
	}
	select {
	case <-l.ended:
		return v, l.err
	default:
		return v, ErrLinkLost
	}
}

// Sender is a link on which the client sends. One goroutine at a time may use it.
type Sender struct {
	link
	Link   *endpoint.Sender
	credit chan struct{}
}

// Sender attaches a link to address, or an anonymous one if address is empty.
func (c *Client) Sender(ctx context.Context, address string, capabilities ...amqp.Symbol) (*Sender, error) {
	return c.AttachSender(ctx, amqp.Attach{Source: &amqp.Source{}, Target: &amqp.Target{Address: address, Capabilities: capabilities}})
}

// AttachSender attaches a sending link as a describes it.
func (c *Client) AttachSender(ctx context.Context, a amqp.Attach) (s *Sender, err error) {
	s = &Sender{link: c.newLink(&a), credit: make(chan struct{}, 1)}
	if s.Link, err = c.session.NewSender(a, s); err == nil {
		_, err = await(ctx, &s.link, s.attached)
	}
	return s, err
}

// Transfer sends a payload with a state, which may be nil, and returns the server's state. That is nil on a link that
// presettles.
func (s *Sender) Transfer(ctx context.Context, payload []byte, state amqp.DeliveryState) (amqp.DeliveryState, error) {
	outcome := make(chan amqp.DeliveryState, 1)
	for {
		_, err := s.Link.Send(&endpoint.Outgoing{Tail: payload, State: state, Track: true, Cookie: outcome}, nil)
		switch {
		case err == nil:
			if state, err = await(ctx, &s.link, outcome); s.Link.Remote().SndSettleMode == amqp.SenderSettled {
				state = nil
			}
			return state, err
		case errors.Is(err, endpoint.ErrClosed):
			return nil, s.Ended(ctx)
		case errors.Is(err, endpoint.ErrNoCredit):
			_, err = await(ctx, &s.link, s.credit)
		}
		if err != nil {
			return nil, err
		}
	}
}

// errorOf returns nil if state is nil or accepted, also within a transaction.
func errorOf(state amqp.DeliveryState, err error) error {
	switch s := state.(type) {
	case nil, amqp.Accepted:
		return err
	case amqp.TransactionalState:
		return errorOf(s.Outcome, err)
	case amqp.Rejected:
		if s.Error != nil {
			return s.Error
		}
	}
	return fmt.Errorf("endpointtest: the outcome is %T", state)
}

// Receiver is a link on which the client receives.
type Receiver struct {
	link
	Link     *endpoint.Receiver
	messages chan *Message
}

// Message is a message that the client has received.
type Message struct {
	*amqp.Message
	receiver *Receiver
	ref      endpoint.DeliveryRef
}

// Queue returns the attach of a JMS consumer of a queue.
func Queue(address string) amqp.Attach {
	return amqp.Attach{Source: &amqp.Source{
		Address: address, Capabilities: []amqp.Symbol{"queue"}, DefaultOutcome: amqp.Modified{DeliveryFailed: true},
	}}
}

// Selecting returns a with a JMS selector on its source.
func Selecting(a amqp.Attach, selector string) amqp.Attach {
	source := *a.Source
	source.Filter = amqp.FilterSet{{Name: "selector", Described: amqp.Described{Descriptor: amqp.FilterSelectorCode, Value: selector}}}
	a.Source = &source
	return a
}

// Receiver attaches a receiving link as a describes it. Up to prefetch messages arrive ahead of Receive.
func (c *Client) Receiver(ctx context.Context, a amqp.Attach, prefetch int) (r *Receiver, err error) {
	r = &Receiver{link: c.newLink(&a), messages: make(chan *Message, prefetch)}
	a.Target, a.SndSettleMode = &amqp.Target{}, amqp.SenderUnsettled
	if r.Link, err = c.session.NewReceiver(a, uint32(prefetch), r); err == nil {
		_, err = await(ctx, &r.link, r.attached)
	}
	return r, err
}

// Receive returns the next message.
func (r *Receiver) Receive(ctx context.Context) (*Message, error) {
	m, err := await(ctx, &r.link, r.messages)
	if err == nil {
		r.Link.Grant(1, nil)
	}
	return m, err
}

// Settle settles the message. It returns false if its link has ended or the server has settled it.
func (m *Message) Settle(state amqp.DeliveryState) bool {
	return m.receiver.Link.Settle(m.ref, state, nil)
}

// Transaction is a declared transaction. One goroutine at a time may use it.
type Transaction struct {
	ID     []byte
	client *Client
	lost   bool // an outcome could not be sent
}

// Declare begins a transaction.
func (c *Client) Declare(ctx context.Context) (*Transaction, error) {
	state, err := c.Coordinator.Transfer(ctx, amqp.Declare{}.Message(), nil)
	if declared, ok := state.(amqp.Declared); ok {
		return &Transaction{ID: declared.TxnID, client: c}, nil
	}
	if err = errorOf(state, err); err == nil {
		err = errors.New("endpointtest: the declare has no transaction id")
	}
	return nil, err
}

// Send posts a message, and waits for its presumptive outcome.
func (t *Transaction) Send(ctx context.Context, s *Sender, m *amqp.Message) error {
	return errorOf(s.Transfer(ctx, m.Append(nil), amqp.TransactionalState{TxnID: t.ID}))
}

// Accept accepts a message within the transaction.
func (t *Transaction) Accept(m *Message) { t.Settle(m, amqp.Accepted{}) }

// Settle gives a message an outcome within the transaction. If the message is no longer the client's, Commit rolls
// back.
func (t *Transaction) Settle(m *Message, outcome amqp.DeliveryState) {
	t.lost = !m.Settle(amqp.TransactionalState{TxnID: t.ID, Outcome: outcome}) || t.lost
}

// Commit commits the transaction.
func (t *Transaction) Commit(ctx context.Context) error {
	if t.lost {
		return errors.Join(amqp.Errorf(amqp.ErrCondTransactionRollback, "endpointtest: an outcome could not be sent"), t.Rollback(ctx))
	}
	return t.discharge(ctx, false)
}

// Rollback rolls the transaction back.
func (t *Transaction) Rollback(ctx context.Context) error { return t.discharge(ctx, true) }

func (t *Transaction) discharge(ctx context.Context, fail bool) error {
	return errorOf(t.client.Coordinator.Transfer(ctx, amqp.Discharge{TxnID: t.ID, Fail: fail}.Message(), nil))
}

// handler passes the connection's events to the links.
type handler struct{ endpoint.BaseHandler }

func linkOf(l endpoint.Link) *link { return l.Data().(interface{ state() *link }).state() }

func (handler) Attached(l endpoint.Link) { close(linkOf(l).attached) }

func (handler) Detached(l endpoint.Link, d endpoint.Detached) {
	s := linkOf(l)
	if s.err = ErrLinkLost; d.Err != nil {
		s.err = d.Err
	}
	close(s.ended)
}

func (handler) Credit(s *endpoint.Sender) {
	select {
	case s.Data().(*Sender).credit <- struct{}{}:
	default:
	}
}

func (handler) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) {
	if o.Final && !o.Lost {
		o.Cookie.(chan amqp.DeliveryState) <- o.State
	}
}

func (handler) Delivered(l *endpoint.Receiver, d *endpoint.Delivery) {
	m, err := amqp.DecodeMessage(append([]byte(nil), d.Message.Bytes()...))
	if err != nil {
		l.Detach(true, amqp.Errorf(amqp.ErrCondDecodeError, "%v", err))
		return
	}
	r := l.Data().(*Receiver)
	r.messages <- &Message{Message: m, receiver: r, ref: d.Ref}
}
