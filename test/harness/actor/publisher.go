package actor

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// Load configures a publisher. The zero value sends as fast as possible until Stop.
type Load struct {
	Window int           // unsettled messages; default 1000
	Size   int           // body bytes; default 100
	Count  int           // messages to send; 0 for no limit
	Every  time.Duration // pause between messages
	TTL    time.Duration // 0 for none
	// Topic asks for a topic, so that messages are accepted even while the node knows of no subscriber.
	Topic bool
	// MayBreak allows the connection to fail. Pending outcomes become unknown, and the publisher reconnects.
	MayBreak bool
	// Settled sends messages pre-settled, so their outcomes are unknown.
	Settled bool
	// MayBeRefused allows rejected messages, and asks for them during an outage.
	MayBeRefused bool
	// MayBeReleased allows released messages. Their outcome is unknown, since a receiver may still have got them.
	MayBeReleased bool
}

// Publisher sends to one address at one node.
type Publisher struct {
	scenario *Scenario
	name     string
	node     *cluster.Node
	address  string
	load     Load

	cancel context.CancelFunc // stops publishing
	done   chan struct{}

	mu       sync.Mutex
	sent     int
	outcomes map[ledger.Outcome]int
	last     time.Time // when the last message was accepted
	refusal  error     // the error of the last refused message
}

// Publish starts a publisher.
func (s *Scenario) Publish(name string, n *cluster.Node, address string, l Load) *Publisher {
	s.T.Helper()
	if l.Window == 0 {
		l.Window = 1000
	}
	if l.Size == 0 {
		l.Size = 100
	}
	ctx, cancel := context.WithCancel(context.Background())
	p := &Publisher{scenario: s, name: name, node: n, address: address, load: l, cancel: cancel, done: make(chan struct{}), outcomes: map[ledger.Outcome]int{}}
	s.onStop(p.Stop)
	go p.run(ctx)
	return p
}

func (p *Publisher) run(ctx context.Context) {
	defer close(p.done)
	for {
		err := p.runLink(ctx)
		switch {
		case ctx.Err() != nil || err == nil:
			return
		case !p.load.MayBreak:
			p.scenario.errorf("publisher %s at node %s: %v", p.name, p.node.Name, err)
			return
		}
		select {
		case <-ctx.Done():
		case <-time.After(50 * time.Millisecond): // the node may be down for a while
		}
	}
}

func (p *Publisher) dial() (*goamqp.Conn, error) {
	if p.load.MayBeRefused {
		return DialRejecting(p.node)
	}
	return dial(p.node, nil)
}

// runLink publishes on one link until it ends.
func (p *Publisher) runLink(ctx context.Context) error {
	conn, err := p.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	attach, cancel := requestContext()
	defer cancel()
	link, err := p.attach(attach, conn)
	if err != nil {
		return err
	}
	record := p.scenario.Ledger.Publisher(p.scenario.unique(p.name), p.address)
	err = p.send(ctx, link, record)
	closing, cancel := requestContext()
	defer cancel()
	closeErr := link.Close(closing) // waits for all answers
	if err == nil && !p.load.MayBreak {
		err = closeErr
	}
	return err
}

// sender is a link that publishes.
type sender interface {
	Publish(ctx context.Context, m *goamqp.Message, onOutcome func(plainamqp.Outcome, error)) error
	Close(ctx context.Context) error
}

func (p *Publisher) attach(ctx context.Context, conn *goamqp.Conn) (sender, error) {
	if !p.load.Settled {
		address := p.address
		if p.load.Topic {
			address = "topic://" + address
		}
		return plainamqp.NewPublisher(ctx, conn, address, p.load.Window)
	}
	session, err := conn.NewSession(ctx, nil)
	if err != nil {
		return nil, err
	}
	link, err := session.NewSender(ctx, p.address, &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
	return settled{link}, err
}

// settled is a sender of pre-settled messages.
type settled struct{ *goamqp.Sender }

func (s settled) Publish(ctx context.Context, m *goamqp.Message, onOutcome func(plainamqp.Outcome, error)) error {
	err := s.Send(ctx, m, nil)
	if err == nil {
		onOutcome(plainamqp.Unknown, nil)
	}
	return err
}

func (p *Publisher) send(ctx context.Context, link sender, record *ledger.Publisher) error {
	for i := 0; (p.load.Count == 0 || i < p.load.Count) && ctx.Err() == nil; i++ {
		n, id := record.Send()
		p.mu.Lock()
		p.sent++
		p.mu.Unlock()
		m := message(id, p.load.Size, true)
		m.Header.TTL = p.load.TTL
		err := link.Publish(ctx, m, func(o plainamqp.Outcome, err error) { p.settle(record, n, o, err) })
		if err != nil {
			record.Settle(n, ledger.Unknown) // it may have been sent just as ctx ended
			p.count(ledger.Unknown, nil)
			if ctx.Err() != nil {
				return nil
			}
			return err
		}
		if p.load.Every > 0 {
			select {
			case <-ctx.Done():
			case <-time.After(p.load.Every):
			}
		}
	}
	return nil
}

var ledgerOutcomes = map[plainamqp.Outcome]ledger.Outcome{plainamqp.Accepted: ledger.Accepted, plainamqp.Refused: ledger.Refused, plainamqp.Unknown: ledger.Unknown}

func (p *Publisher) settle(record *ledger.Publisher, n int, o plainamqp.Outcome, err error) {
	outcome := ledgerOutcomes[o]
	var amqpErr *goamqp.Error
	if p.load.MayBeReleased && outcome == ledger.Refused && !errors.As(err, &amqpErr) {
		outcome = ledger.Unknown
	}
	record.Settle(n, outcome)
	p.count(outcome, err)
	p.mu.Lock()
	enough := p.outcomes[outcome] > 3 // report only the first few errors
	p.mu.Unlock()
	switch {
	case enough:
	case outcome == ledger.Refused && !p.load.MayBeRefused:
		p.scenario.errorf("publisher %s at node %s: message %d was refused: %v", p.name, p.node.Name, n, err)
	case outcome == ledger.Unknown && !p.load.MayBreak && !p.load.MayBeReleased && !p.load.Settled:
		p.scenario.errorf("publisher %s at node %s: the outcome of message %d is unknown: %v", p.name, p.node.Name, n, err)
	}
}

func (p *Publisher) count(o ledger.Outcome, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.outcomes[o]++
	switch o {
	case ledger.Accepted:
		p.last = time.Now()
	case ledger.Refused:
		p.refusal = err
	}
}

// Accepted returns a number of messages, as do Refused and Sent.
func (p *Publisher) Accepted() int { return p.counted(ledger.Accepted) }
func (p *Publisher) Refused() int  { return p.counted(ledger.Refused) }
func (p *Publisher) Sent() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.sent
}

func (p *Publisher) counted(o ledger.Outcome) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.outcomes[o]
}

// Refusal returns the error of the last refused message.
func (p *Publisher) Refusal() *goamqp.Error {
	p.mu.Lock()
	defer p.mu.Unlock()
	var e *goamqp.Error
	errors.As(p.refusal, &e)
	return e
}

// More waits until n more messages are accepted.
func (p *Publisher) More(n int) {
	p.scenario.T.Helper()
	want := p.Accepted() + n
	p.scenario.Eventually(func() bool { return p.Accepted() >= want }, func() string {
		return fmt.Sprintf("publisher %s at node %s: only %d of %d messages accepted (%d sent, %d refused)", p.name, p.node.Name, p.Accepted(), want, p.Sent(), p.Refused())
	})
}

// Wait waits until Load.Count messages are sent and settled.
func (p *Publisher) Wait() {
	p.scenario.T.Helper()
	p.scenario.Eventually(func() bool {
		select {
		case <-p.done:
			return true
		default:
			return false
		}
	}, func() string {
		return fmt.Sprintf("publisher %s at node %s has not finished: %d sent, %d accepted", p.name, p.node.Name, p.Sent(), p.Accepted())
	})
}

// Finished is like Wait, but returns false after the timeout.
func (p *Publisher) Finished(timeout time.Duration) bool {
	select {
	case <-p.done:
		return true
	case <-time.After(timeout):
		return false
	}
}

// Stop stops publishing and waits for all outcomes.
func (p *Publisher) Stop() {
	p.cancel()
	select {
	case <-p.done:
	case <-time.After(Timeout):
		p.scenario.errorf("publisher %s at node %s: outcomes are missing: %d sent, %d accepted, %d refused", p.name, p.node.Name, p.Sent(), p.Accepted(), p.Refused())
	}
}
