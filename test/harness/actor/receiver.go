package actor

import (
	"fmt"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
)

// Receiver is a non-durable receiver. It may miss messages, but must not get duplicates or reordered ones.
type Receiver struct {
	Record *ledger.Subscriber
	link   *link
}

// Receive attaches a non-durable receiver. A credit of 0 means 1000.
func (s *Scenario) Receive(name string, n *cluster.Node, address string, credit int32) *Receiver {
	s.T.Helper()
	return s.receive(name, n, address, credit, nil)
}

// Consume attaches a receiver to a queue. It must get every message that was accepted since record was created.
func (s *Scenario) Consume(record *ledger.Subscriber, n *cluster.Node, address string) *Receiver {
	s.T.Helper()
	return s.receive("consumer", n, address, 0, record)
}

func (s *Scenario) receive(name string, n *cluster.Node, address string, credit int32, record *ledger.Subscriber) *Receiver {
	s.T.Helper()
	if credit == 0 {
		credit = 1000
	}
	conn, err := Dial(n, "", User{})
	if err != nil {
		s.T.Fatalf("receiver %s at node %s: %v", name, n.Name, err)
	}
	ctx, cancel := requestContext()
	defer cancel()
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		s.T.Fatalf("receiver %s at node %s: %v", name, n.Name, err)
	}
	receiver, err := session.NewReceiver(ctx, address, &goamqp.ReceiverOptions{Credit: credit})
	if err != nil {
		s.T.Fatalf("receiver %s at node %s: %v", name, n.Name, err)
	}
	if record == nil {
		record = s.Ledger.Subscriber(s.unique(name), address)
		record.MayMiss()
	}
	b := &Subscriber{scenario: s, actor: name, config: Subscription{Name: name, Address: address}, Record: record}
	b.link = &link{subscriber: b, node: n, number: 1, conn: conn, session: session, receiver: receiver, done: make(chan struct{})}
	b.link.start()
	s.onStop(func() { b.Leave() })
	return &Receiver{Record: record, link: b.link}
}

// Leave disconnects the receiver.
func (r *Receiver) Leave() { r.link.subscriber.Leave() }

// Until waits until there have been n deliveries.
func (r *Receiver) Until(n int) {
	r.link.subscriber.scenario.T.Helper()
	r.link.subscriber.Until(n)
}

// More waits for n more deliveries.
func (r *Receiver) More(n int) {
	r.link.subscriber.scenario.T.Helper()
	r.link.subscriber.More(n)
}

// Reaches publishes single messages until each receiver has got one.
func (s *Scenario) Reaches(name string, n *cluster.Node, address string, receivers ...*Receiver) {
	s.T.Helper()
	p := s.Publish(name, n, address, Load{Topic: true, Window: 1, Every: 20 * time.Millisecond, MayBeReleased: true})
	for _, r := range receivers {
		s.Eventually(func() bool { return s.Ledger.Got(r.Record, name) > 0 }, func() string {
			return fmt.Sprintf("none of %d messages published at node %s reached node %s", p.Sent(), n.Name, r.link.node.Name)
		})
	}
	p.Stop()
}
