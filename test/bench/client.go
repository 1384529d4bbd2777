package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// attachTimeout limits the time to connect and to attach all links of a connection.
const attachTimeout = time.Minute

var containers atomic.Int64

// dial opens a connection with room for the given number of links. node is HOST:PORT, or USER@HOST:PORT to log in.
func dial(ctx context.Context, node string, links int) (*endpointtest.Client, error) {
	var login *endpoint.Credentials
	if user, address, ok := strings.Cut(node, "@"); ok {
		login = &endpoint.Credentials{User: user, Password: devicePassword}
		node = address
	}
	return endpointtest.Dial(ctx, node, endpoint.Config{
		ContainerID: fmt.Sprint("bench-", containers.Add(1)), SessionWindow: 1 << 16,
		HandleMax: uint32(links), MaxLinks: links, MaxAttachBytes: 64 << 20, SASL: login,
	})
}

// publisher is a connection with one sending link. One goroutine at a time may publish.
type publisher struct {
	*endpointtest.Client
	link   *endpointtest.Sender
	window int64 // the limit for unsettled

	unsettled atomic.Int64
	accepted  atomic.Int64
	refused   atomic.Int64  // outcomes other than accepted
	settled   chan struct{} // wakes awaitUnsettled
}

// presettled is the window of a publisher that gets no outcomes.
const presettled = 0

// newPublisher attaches a sender with at most window unsettled messages.
func newPublisher(node, topic string, window int64) (*publisher, error) {
	ctx, cancel := context.WithTimeout(context.Background(), attachTimeout)
	defer cancel()
	c, err := dial(ctx, node, 1)
	if err != nil {
		return nil, err
	}
	mode := amqp.SenderUnsettled
	if window == presettled {
		mode = amqp.SenderSettled
	}
	link, err := c.AttachSender(ctx, amqp.Attach{SndSettleMode: mode, Source: &amqp.Source{}, Target: &amqp.Target{Address: topic}})
	if err != nil {
		c.Abort()
		return nil, err
	}
	p := &publisher{Client: c, link: link, window: window, settled: make(chan struct{}, 1)}
	link.OnOutcome = p.count
	return p, nil
}

func (p *publisher) count(o *endpoint.Outcome) {
	if _, ok := o.State.(amqp.Accepted); ok {
		p.accepted.Add(1)
	} else {
		p.refused.Add(1)
	}
	p.unsettled.Add(-1)
	select {
	case p.settled <- struct{}{}:
	default:
	}
}

// awaitUnsettled waits until at most n messages lack an outcome. If the link ends, each of them gets one.
func (p *publisher) awaitUnsettled(n int64) {
	for p.unsettled.Load() > n {
		<-p.settled
	}
}

// publish sends a message without waiting for its outcome.
func (p *publisher) publish(message []byte) error {
	if p.window != presettled {
		p.awaitUnsettled(p.window - 1)
	}
	_, err := p.link.Send(context.Background(), &endpoint.Outgoing{Tail: message})
	if err == nil && p.window != presettled {
		p.unsettled.Add(1) // it was briefly too low if the outcome came first, but only this goroutine reads it
	}
	return err
}

// flush waits for all outcomes, and returns an error unless all were accepted.
func (p *publisher) flush() error {
	p.awaitUnsettled(0)
	if err := p.link.Err(); err != nil {
		return err
	}
	if n := p.refused.Load(); n > 0 {
		return fmt.Errorf("%d messages were not accepted", n)
	}
	return nil
}

// publishSync sends a message and waits for its outcome.
func (p *publisher) publishSync(message []byte) error {
	if err := p.publish(message); err != nil {
		return err
	}
	return p.flush()
}

// publishFor publishes at full speed with a window of 1,000. The result includes the wait for the last outcomes.
func publishFor(length time.Duration, node, topic string, next func() []byte) (r result, err error) {
	p, err := newPublisher(node, topic, 1000)
	if err != nil {
		return r, err
	}
	defer p.Close()
	start := time.Now()
	for ; time.Since(start) < length; r.messages++ {
		if err := p.publish(next()); err != nil {
			return r, err
		}
	}
	err = p.flush()
	r.took = time.Since(start)
	return r, err
}

// subscriber is a connection with receiving links. By default it accepts each message and replaces its credit.
type subscriber struct {
	// These are set before attach.
	arrived chan struct{} // if not nil, gets a value for each delivery
	passive bool          // never settle or replenish credit
	fails   bool          // fail each delivery instead of accepting it
	pause   time.Duration // before each outcome

	*endpointtest.Client
	received atomic.Int64
	lost     atomic.Pointer[error] // why a link has ended
}

// newSubscriber attaches a receiver, which is durable if name is not empty.
func newSubscriber(node, topic, name string, credit uint32) (*subscriber, error) {
	s := &subscriber{}
	return s, s.attach(node, credit, subscription(topic, name))
}

// attach connects, and attaches the links together. It stays connected unless there is an error.
func (s *subscriber) attach(node string, credit uint32, links ...amqp.Attach) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), attachTimeout)
	defer cancel()
	if s.Client, err = dial(ctx, node, len(links)); err != nil {
		return err
	}
	return s.attachLinks(ctx, credit, links)
}

// attachLinks is attach for a subscriber that is connected.
func (s *subscriber) attachLinks(ctx context.Context, credit uint32, links []amqp.Attach) (err error) {
	defer func() {
		if err != nil {
			s.Abort()
		}
	}()
	s.OnLinkLost = func(err error) { s.lost.Store(&err) }
	receivers := make([]*endpointtest.Receiver, len(links))
	for i, a := range links {
		if receivers[i], err = s.StartReceiver(a, endpointtest.ReceiverOptions{Credit: credit, OnDelivery: s.take}); err != nil {
			return err
		}
	}
	for i, r := range receivers {
		if _, err := r.Attached(ctx); err != nil {
			return fmt.Errorf("attach link %d of %d: %w", i+1, len(links), err)
		}
	}
	return nil
}

func (s *subscriber) take(r *endpoint.Receiver, d *endpoint.Delivery) {
	if !s.passive {
		time.Sleep(s.pause)
		b := r.Conn().Batch()
		if !d.Settled {
			r.Settle(d.Ref, s.outcome(), b)
		}
		r.Grant(1, b)
	}
	s.received.Add(1)
	if s.arrived != nil {
		s.arrived <- struct{}{}
	}
}

func (s *subscriber) outcome() amqp.DeliveryState {
	if s.fails {
		return amqp.Modified{DeliveryFailed: true}
	}
	return amqp.Accepted{}
}

// await waits until the subscriber has received n messages in total.
func (s *subscriber) await(n int, timeout time.Duration) error {
	for end := time.Now().Add(timeout); s.received.Load() < int64(n); time.Sleep(time.Millisecond) {
		if err := s.lost.Load(); err != nil {
			return *err
		}
		if time.Now().After(end) {
			return fmt.Errorf("a subscriber got only %d of %d messages", s.received.Load(), n)
		}
	}
	return nil
}

// subscription returns the attach of a subscriber. If name is not empty, it creates or resumes a durable subscription.
func subscription(topic, name string) amqp.Attach {
	a := amqp.Attach{Name: name, Source: &amqp.Source{Address: topic}, Target: &amqp.Target{}}
	if name != "" {
		a.Source.Durable = amqp.DurabilityUnsettledState
		a.Source.ExpiryPolicy = amqp.ExpireNever
		a.Properties = map[amqp.Symbol]any{
			"posthouse:subscription": name, "posthouse:max-messages": int64(5_000_000), "posthouse:max-bytes": int64(20 << 30),
			"posthouse:max-in-flight": int64(5000),
		}
	}
	return a
}

// encoded caches the messages of each size.
var encoded = struct {
	sync.Mutex
	bySize map[int][][]byte
}{bySize: map[int][][]byte{}}

// messages returns a function that cycles through encoded messages with JSON bodies of size bytes. The function is safe
// for concurrent use.
func messages(size int) (next func() []byte) {
	encoded.Lock()
	defer encoded.Unlock()
	all := encoded.bySize[size]
	if all == nil {
		for _, body := range bench.JSONBodies(size) {
			m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: 4}, Data: [][]byte{body}}
			all = append(all, m.Append(nil))
		}
		encoded.bySize[size] = all
	}
	return cycle(all)
}

// cycle returns a function that returns each element in turn, starting at a random one.
func cycle(all [][]byte) (next func() []byte) {
	var i atomic.Int64
	i.Store(rand.Int64N(int64(len(all))))
	return func() []byte { return all[i.Add(1)%int64(len(all))] }
}
