//go:build external

package rabbitclient

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	amqp091 "github.com/rabbitmq/amqp091-go"
	rmq "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"
)

// ledger records the bodies of messages. It is safe for concurrent use.
type ledger struct {
	mu         sync.Mutex
	accepted   []string
	consumed   map[string]bool
	duplicates int
}

func (l *ledger) recordAccepted(body string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.accepted = append(l.accepted, body)
}

func (l *ledger) recordConsumed(body string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.consumed == nil {
		l.consumed = map[string]bool{}
	}
	if l.consumed[body] {
		l.duplicates++
	}
	l.consumed[body] = true
}

func (l *ledger) acceptedCount() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.accepted)
}

// hasConsumedFirst reports whether the first n accepted messages have all been consumed.
func (l *ledger) hasConsumedFirst(n int) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !slices.ContainsFunc(l.accepted[:n], func(body string) bool { return !l.consumed[body] })
}

func (l *ledger) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprintf("%d accepted, %d consumed, %d duplicates", len(l.accepted), len(l.consumed), l.duplicates)
}

// route is what the applications declare at startup. Without an exchange, publishers send to the queue, and declare it too.
type route struct {
	exchange  string   // a topic exchange
	keys      []string // publishers use them in turn
	queue     string
	binding   string
	maxLength int64 // 0 for no limit; a full queue rejects publishes
}

// program is the main loop of an application.
type program struct {
	ctx    context.Context // ends when the program is told to stop
	rounds atomic.Int64
	stop   func() // waits until the program has disconnected; may be called again
}

// start repeats round until the program is stopped or the test ends, and then calls disconnect. An error fails the test.
func (m *migration) start(round func(context.Context) error, disconnect func() error) *program {
	ctx, cancel := context.WithCancel(m.t.Context())
	p := &program{ctx: ctx}
	var running sync.WaitGroup
	running.Go(func() {
		defer disconnect()
		defer cancel()
		for ctx.Err() == nil {
			if err := round(ctx); err != nil && ctx.Err() == nil {
				m.t.Errorf("an application has failed: %v", err)
				return
			}
			p.rounds.Add(1)
		}
	})
	p.stop = func() {
		cancel()
		running.Wait()
	}
	m.t.Cleanup(p.stop)
	return p
}

// startPublisher sends unique messages. send must return an error unless the message was accepted.
func (m *migration) startPublisher(send func(n int, body []byte) error, disconnect func() error) *program {
	name, n := rand.Text(), 0
	p := m.start(func(context.Context) error {
		n++
		body := fmt.Sprint(name, "-", n)
		if err := send(n, []byte(body)); err != nil {
			return err
		}
		m.ledger.recordAccepted(body)
		time.Sleep(2 * time.Millisecond)
		return nil
	}, disconnect)
	m.publishers = append(m.publishers, p)
	return p
}

// connectOld connects to RabbitMQ with AMQP 0-9-1, and declares the application's part of the route.
func (m *migration) connectOld(r route, consumes bool) (*amqp091.Connection, *amqp091.Channel) {
	conn, err := amqp091.Dial("amqp://guest:guest@" + m.rabbit)
	must(m.t, err)
	channel, err := conn.Channel()
	must(m.t, err)
	if r.exchange != "" {
		must(m.t, channel.ExchangeDeclare(r.exchange, "topic", true, false, false, false, nil))
	}
	if consumes || r.exchange == "" {
		arguments := amqp091.Table{"x-queue-type": "quorum"}
		if r.maxLength > 0 {
			arguments["x-max-length"] = r.maxLength
			arguments["x-overflow"] = "reject-publish"
		}
		_, err = channel.QueueDeclare(r.queue, true, false, false, false, arguments)
		must(m.t, err)
	}
	if consumes && r.exchange != "" {
		must(m.t, channel.QueueBind(r.queue, r.binding, r.exchange, false, nil))
	}
	return conn, channel
}

func (m *migration) startOldPublisher(r route) *program {
	conn, channel := m.connectOld(r, false)
	must(m.t, channel.Confirm(false))
	keys := r.keys
	if r.exchange == "" {
		keys = []string{r.queue}
	}
	return m.startPublisher(func(n int, body []byte) error {
		message := amqp091.Publishing{AppId: "shop", DeliveryMode: amqp091.Persistent, Body: body}
		confirmation, err := channel.PublishWithDeferredConfirm(r.exchange, keys[n%len(keys)], false, false, message)
		if err == nil && !confirmation.Wait() {
			return errors.New("RabbitMQ has refused a message")
		}
		return err
	}, conn.Close)
}

func (m *migration) startOldConsumer(r route) *program {
	conn, channel := m.connectOld(r, true)
	must(m.t, channel.Qos(10, 0, false))
	deliveries, err := channel.Consume(r.queue, "", false, false, false, false, nil)
	must(m.t, err)
	return m.start(func(ctx context.Context) error {
		select {
		case d, isOpen := <-deliveries:
			if !isOpen {
				return errors.New("RabbitMQ has ended the consumer")
			}
			m.ledger.recordConsumed(string(d.Body))
			return d.Ack(false)
		case <-ctx.Done():
			return nil
		}
	}, conn.Close)
}

// connectMoved is connectOld for Posthouse.
func (m *migration) connectMoved(r route, consumes bool) app {
	a := connect(m.t, m.node)
	if r.exchange != "" {
		_, err := a.Management().DeclareExchange(a.ctx, &rmq.TopicExchangeSpecification{Name: r.exchange})
		a.must(err)
	}
	if consumes || r.exchange == "" {
		queue := &rmq.QuorumQueueSpecification{Name: r.queue, MaxLength: r.maxLength}
		if r.maxLength > 0 {
			queue.OverflowStrategy = &rmq.RejectPublishOverflowStrategy{}
		}
		_, err := a.Management().DeclareQueue(a.ctx, queue)
		a.must(err)
	}
	if consumes && r.exchange != "" {
		a.bind(r.exchange, r.queue, r.binding)
	}
	return a
}

func (m *migration) startMovedPublisher(r route) *program {
	a := m.connectMoved(r, false)
	var publishers []*rmq.Publisher
	for _, key := range r.keys {
		publishers = append(publishers, a.publisherTo(r.exchange, key))
	}
	if r.exchange == "" {
		p, err := a.NewPublisher(a.ctx, &rmq.QueueAddress{Queue: r.queue}, nil)
		a.must(err)
		publishers = append(publishers, p)
	}
	return m.startPublisher(func(n int, body []byte) error {
		result, err := publishers[n%len(publishers)].Publish(m.t.Context(), rmq.NewMessage(body))
		if err != nil {
			return err
		}
		if _, isAccepted := result.Outcome.(*rmq.StateAccepted); !isAccepted {
			return fmt.Errorf("a message has the outcome %v", result.Outcome)
		}
		return nil
	}, func() error { return a.Close(a.ctx) })
}

func (m *migration) startMovedConsumer(r route) *program {
	a := m.connectMoved(r, true)
	consumer := a.consumer(r.queue)
	return m.start(func(ctx context.Context) error {
		d, err := consumer.Receive(ctx)
		if err != nil {
			return err
		}
		m.ledger.recordConsumed(string(d.Message().GetData()))
		return d.Accept(ctx)
	}, func() error { return a.Close(a.ctx) })
}
