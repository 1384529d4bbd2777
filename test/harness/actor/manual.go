package actor

import (
	"context"
	"slices"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
)

// ManualLink is a link to a durable subscription that receives and settles messages only on request.
type ManualLink struct {
	*goamqp.Receiver

	subscriber *Subscriber
	conn       *goamqp.Conn
	session    *goamqp.Session
	number     int
}

// AttachManual attaches to a subscription whose subscriber has left. It gives no credit until Next is called.
func (s *Scenario) AttachManual(b *Subscriber, n *cluster.Node, options ...func(*goamqp.ReceiverOptions)) *ManualLink {
	s.T.Helper()
	b.mu.Lock()
	b.links++
	l := &link{subscriber: b, node: n, number: b.links}
	b.mu.Unlock()
	if err := l.open(append(slices.Clone(options), func(o *goamqp.ReceiverOptions) { o.Credit = -1 })...); err != nil {
		s.T.Fatalf("attach %s at node %s: %v", b.actor, n.Name, err)
	}
	b.recordLoss(l.receiver.Properties())
	return &ManualLink{Receiver: l.receiver, subscriber: b, conn: l.conn, session: l.session, number: l.number}
}

// Next gives one credit and waits for the message.
func (h *ManualLink) Next() *goamqp.Message {
	h.subscriber.scenario.T.Helper()
	if err := h.IssueCredit(1); err != nil {
		h.subscriber.scenario.T.Fatalf("%s: credit: %v", h.subscriber.actor, err)
	}
	ctx, cancel := requestContext()
	defer cancel()
	m, err := h.Receive(ctx, nil)
	if err != nil {
		h.subscriber.scenario.T.Fatalf("%s: no message: %v", h.subscriber.actor, err)
	}
	id, err := idOf(m)
	if err != nil {
		h.subscriber.scenario.T.Errorf("%s: %v", h.subscriber.actor, err)
	}
	h.subscriber.Record.Received(ledger.Delivery{ID: id, Link: h.number, Count: m.Header.DeliveryCount, Redelivered: !m.Header.FirstAcquirer})
	return m
}

// Take receives and accepts n messages.
func (h *ManualLink) Take(n int) {
	h.subscriber.scenario.T.Helper()
	for range n {
		if err := h.AcceptMessage(context.Background(), h.Next()); err != nil {
			h.subscriber.scenario.T.Fatalf("%s: accept: %v", h.subscriber.actor, err)
		}
	}
}

// Leave ends the session without deleting the subscription.
func (h *ManualLink) Leave() {
	ctx, cancel := requestContext()
	defer cancel()
	h.session.Close(ctx)
	h.conn.Close()
}
