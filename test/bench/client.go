package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/test/harness/payload"
)

// client is a connection with one sending or receiving link.
type client struct {
	endpoint.BaseHandler
	conn *endpoint.Conn
	done chan struct{}
	up   chan error // the result of the attach

	// Publisher state.
	sender   *endpoint.Sender
	mu       sync.Mutex
	changed  *sync.Cond
	inFlight int
	window   int
	settled  bool
	failed   error
	accepted atomic.Int64
	refused  atomic.Int64 // outcomes other than accepted

	// Subscriber state.
	receiver      *endpoint.Receiver
	attachSent    time.Time // when the attach was sent
	attachLatency time.Duration
	received      atomic.Int64
	arrived       chan struct{} // if not nil, gets a value for each delivery
	passive       bool          // never settle or replenish credit
	fails         bool          // fail each delivery instead of accepting it
}

func dial(address string, c *client, begin func(s *endpoint.Session) error) error {
	nc, err := net.DialTimeout("tcp", address, 5*time.Second)
	if err != nil {
		return err
	}
	c.up = make(chan error, 2)
	run(nc, c, endpoint.Config{ContainerID: fmt.Sprintf("bench-%p", c), SessionWindow: 1 << 16, MaxFrameSize: 64 << 10}, &opener{client: c, begin: begin})
	select {
	case err := <-c.up:
		return err
	case <-time.After(30 * time.Second):
		return fmt.Errorf("no attach response from %s", address)
	}
}

// run starts a client's connection.
func run(nc net.Conn, c *client, cfg endpoint.Config, h endpoint.Handler) {
	c.changed = sync.NewCond(&c.mu)
	c.done = make(chan struct{})
	c.conn = endpoint.Client(nc, cfg, h)
	go func() { defer close(c.done); c.conn.Run(context.Background()) }()
}

// opener starts the session and link once the connection is open.
type opener struct {
	*client
	begin func(s *endpoint.Session) error
}

func (o *opener) Opened(c *endpoint.Conn, _ *amqp.Open) {
	s, err := c.Begin()
	if err == nil {
		err = o.begin(s)
	}
	if err != nil {
		o.up <- err
	}
}

func (c *client) Attached(l endpoint.Link) {
	switch l := l.(type) {
	case *endpoint.Sender:
		c.sender = l
	case *endpoint.Receiver:
		c.receiver, c.attachLatency = l, time.Since(c.attachSent)
	}
	c.up <- nil
}

func (c *client) Detached(_ endpoint.Link, d endpoint.Detached) {
	err := fmt.Errorf("detached: %v", d.Err)
	select {
	case c.up <- err:
	default:
	}
	c.mu.Lock()
	c.failed = err
	c.changed.Broadcast()
	c.mu.Unlock()
}

// failure returns the error with which the link was detached, or nil.
func (c *client) failure() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.failed
}

func (c *client) Credit(*endpoint.Sender) {
	c.mu.Lock()
	c.changed.Broadcast()
	c.mu.Unlock()
}

func (c *client) Outcome(_ *endpoint.Sender, o *endpoint.Outcome) {
	if !o.Final {
		return
	}
	if _, ok := o.State.(amqp.Accepted); ok {
		c.accepted.Add(1)
	} else {
		c.refused.Add(1)
	}
	c.mu.Lock()
	c.inFlight--
	c.changed.Broadcast()
	c.mu.Unlock()
}

func (c *client) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	if !c.passive {
		b := r.Conn().Batch()
		if !d.Settled {
			r.Settle(d.Ref, c.outcome(), b)
		}
		r.Grant(1, b)
	}
	c.received.Add(1)
	if c.arrived != nil {
		c.arrived <- struct{}{}
	}
}

func (c *client) outcome() amqp.DeliveryState {
	if c.fails {
		return amqp.Modified{DeliveryFailed: true}
	}
	return amqp.Accepted{}
}

func (c *client) close() {
	c.conn.Close(nil)
	<-c.done
}

// newPublisher attaches a sender with at most window unsettled messages.
func newPublisher(node, topic string, window int, settled bool) (*client, error) {
	c := &client{window: window, settled: settled}
	mode := amqp.SenderUnsettled
	if settled {
		mode = amqp.SenderSettled
	}
	err := dial(node, c, func(s *endpoint.Session) error {
		_, err := s.NewSender(amqp.Attach{Name: "bench", SndSettleMode: mode, Source: &amqp.Source{Address: "bench"}, Target: &amqp.Target{Address: topic}}, nil)
		return err
	})
	return c, err
}

// publish sends a message without waiting for its outcome.
func (c *client) publish(message []byte) error {
	for {
		c.mu.Lock()
		for c.failed == nil && c.inFlight >= c.window && !c.settled {
			c.changed.Wait()
		}
		if c.failed != nil {
			defer c.mu.Unlock()
			return c.failed
		}
		if !c.settled {
			c.inFlight++
		}
		c.mu.Unlock()
		_, err := c.sender.Send(&endpoint.Outgoing{Tail: message, Settled: c.settled}, nil)
		if err == nil {
			return nil
		}
		c.mu.Lock()
		if !c.settled {
			c.inFlight--
		}
		if c.sender.Credit() == 0 && c.failed == nil {
			c.changed.Wait()
		}
		c.mu.Unlock()
	}
}

// flush waits for all outcomes, and returns an error unless all were accepted.
func (c *client) flush() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.failed == nil && c.inFlight > 0 {
		c.changed.Wait()
	}
	if n := c.refused.Load(); n > 0 && c.failed == nil {
		return fmt.Errorf("%d messages were not accepted", n)
	}
	return c.failed
}

// publishSync sends a message and waits for its outcome.
func (c *client) publishSync(message []byte) error {
	if err := c.publish(message); err != nil {
		return err
	}
	return c.flush()
}

// newSubscriber attaches a receiver, which is durable if name is not empty.
func newSubscriber(node, topic, name string, credit uint32) (*client, error) {
	c := &client{}
	return c, c.subscribe(node, topic, name, credit)
}

func (c *client) subscribe(node, topic, name string, credit uint32) error {
	a := amqp.Attach{Name: "bench", Source: &amqp.Source{Address: topic}, Target: &amqp.Target{Address: "bench"}}
	if name != "" {
		a = durableAttach(topic, name)
	}
	return dial(node, c, func(s *endpoint.Session) error {
		c.attachSent = time.Now()
		_, err := s.NewReceiver(a, credit, nil)
		return err
	})
}

// durableAttach returns the attach that creates or resumes a durable subscription.
func durableAttach(topic, name string) amqp.Attach {
	return amqp.Attach{
		Name: name, Source: &amqp.Source{Address: topic, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}, Target: &amqp.Target{Address: "bench"},
		Properties: map[amqp.Symbol]any{"posthouse:subscription": name, "posthouse:max-messages": int64(5_000_000), "posthouse:max-bytes": int64(20 << 30), "posthouse:max-in-flight": int64(5000)},
	}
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
		for _, body := range payload.JSON(size) {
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
