package endpointtest

import (
	"context"
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Transaction is a declared transaction. Like the Qpid JMS client, a Transaction settles a received message as soon as the
// message is given an outcome, without waiting for the commit. It is not safe for concurrent use.
//
//	t, err := c.Declare(ctx)
//	m, err := in.Receive(ctx)
//	t.Accept(m)
//	err = t.Send(ctx, out, m.Message)
//	err = t.Commit(ctx)
type Transaction struct {
	ID     []byte
	client *Client
	lost   bool // an outcome could not be sent
}

// DialTransacted connects to host:port with SASL, and attaches a coordinator link. login is nil for an anonymous client.
func DialTransacted(ctx context.Context, address string, login *endpoint.Credentials) (*Client, error) {
	if login == nil {
		login = &endpoint.Credentials{}
	}
	c, err := Dial(ctx, address, endpoint.Config{SASL: login})
	if err != nil {
		return nil, err
	}
	if err := c.AttachCoordinator(ctx); err != nil {
		c.Abort()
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

// Declare begins a transaction.
func (c *Client) Declare(ctx context.Context) (*Transaction, error) {
	state, err := c.Coordinator.Transfer(ctx, endpoint.Outgoing{Tail: amqp.Declare{}.Message()})
	if declared, ok := state.(amqp.Declared); ok {
		return &Transaction{ID: declared.TxnID, client: c}, nil
	}
	if err = errorOf(state, err); err == nil {
		err = errors.New("endpointtest: the declare has no transaction id")
	}
	return nil, err
}

// Send publishes a message within the transaction, and waits for the server's provisional outcome, which takes effect at the
// commit.
func (t *Transaction) Send(ctx context.Context, s *Sender, m *amqp.Message) error {
	return errorOf(s.Transfer(ctx, endpoint.Outgoing{Tail: m.Append(nil), State: amqp.TransactionalState{TxnID: t.ID}}))
}

// Accept accepts a message within the transaction.
func (t *Transaction) Accept(m *Message) { t.Settle(m, amqp.Accepted{}) }

// Settle gives a message an outcome within the transaction. If the link has ended or the server has already settled the delivery,
// Commit rolls the transaction back.
func (t *Transaction) Settle(m *Message, outcome amqp.DeliveryState) {
	if !m.Settle(amqp.TransactionalState{TxnID: t.ID, Outcome: outcome}) {
		t.lost = true
	}
}

// Commit commits the transaction. After an error, the transaction may or may not have committed, unless [RolledBack] is true for
// the error.
func (t *Transaction) Commit(ctx context.Context) error {
	if t.lost {
		return errors.Join(amqp.Errorf(amqp.ErrCondTransactionRollback, "endpointtest: an outcome could not be sent"), t.Rollback(ctx))
	}
	return t.discharge(ctx, false)
}

// Rollback rolls the transaction back.
func (t *Transaction) Rollback(ctx context.Context) error { return t.discharge(ctx, true) }

func (t *Transaction) discharge(ctx context.Context, fail bool) error {
	discharge := amqp.Discharge{TxnID: t.ID, Fail: fail}
	return errorOf(t.client.Coordinator.Transfer(ctx, endpoint.Outgoing{Tail: discharge.Message()}))
}

// RolledBack reports whether err, from [Transaction.Commit], says that nothing of the transaction takes effect.
func RolledBack(err error) bool {
	var e *amqp.Error
	return errors.As(err, &e) && (e.Condition == amqp.ErrCondTransactionRollback || e.Condition == amqp.ErrCondTransactionTimeout)
}

// errorOf converts the results of Sender.Transfer to an error. Any outcome other than accepted becomes an error. If the outcome
// is accepted or missing, errorOf returns err. A transactional state counts as the outcome that it contains.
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
