package forward

import (
	"context"
	"net"
	"strconv"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// withClients runs a test against one forwarder in virtual time, and checks afterwards that it holds no memory. The test
// may change f.cfg before it connects a client.
func withClients(t *testing.T, test func(t *testing.T, f *Forwarder)) {
	testenv.Synctest(t, func(t *testing.T) {
		f := newTestForwarder("a", fakeNetwork{})
		var wg sync.WaitGroup
		wg.Go(func() { f.Run(t.Context()) })
		wg.Go(func() { tick.Every(t.Context(), TickInterval, func() { f.Tick(time.Now()) }) })
		t.Cleanup(func() { // runs after the connections have closed
			wg.Wait()
			f.Close()
			if n := f.Budget.Used(); n != 0 {
				t.Errorf("%d bytes of the budget are leaked", n)
			}
		})
		test(t, f)
	})
}

// clientHandler connects a client's links to a forwarder, as package router does, but checks nothing.
type clientHandler struct {
	endpoint.BaseHandler
	f *Forwarder
}

// subscriber is the data of a link on which a client receives.
type subscriber struct {
	*SendQueue
	address string
}

func (h clientHandler) Attached(l endpoint.Link) {
	switch l := l.(type) {
	case *endpoint.Receiver:
		p := h.f.NewPublisher(l, PublisherOptions{Address: l.Remote().Target.Address})
		p.SetPermissions(h.f.cfg.Guard.User(auth.Anonymous))
		l.SetData(p)
		p.Start()
		l.Accept(l.AttachResponse(), uint32(h.f.cfg.LinkCredit))
	case *endpoint.Sender:
		if err := h.subscribe(l); err != nil {
			l.Refuse(err)
		}
	}
}

func (h clientHandler) subscribe(l *endpoint.Sender) *amqp.Error {
	source := *l.Remote().Source
	text, _, err := selector.FromFilters(source.Filter)
	if source.Dynamic && err == nil {
		source.Address, _, err = h.f.Temporaries.Create(l, "", nil, nil)
	}
	if err != nil {
		return err
	}
	var filter *selector.Selector
	if text != "" {
		var err error
		if filter, err = selector.Parse(text); err != nil {
			return amqp.Errorf(amqp.ErrCondInvalidField, "%v", err)
		}
	}
	q := h.f.NewClientQueue(l, &source, filter)
	if _, err := h.f.Table.Subscribe(source.Address, auth.Anonymous, q); err != nil {
		return err
	}
	l.SetData(subscriber{q, source.Address})
	response := l.AttachResponse()
	response.Source = &source
	l.Accept(response)
	q.Attached(l.Conn().Batch())
	return nil
}

func (clientHandler) Delivered(r *endpoint.Receiver, d *endpoint.Delivery) {
	r.Data().(*Publisher).Delivered(d, r.Conn().Batch())
}

func (clientHandler) SenderState(r *endpoint.Receiver, ref endpoint.DeliveryRef, state amqp.DeliveryState, settled bool) {
	if settled {
		r.Data().(*Publisher).Settled(ref, state, r.Conn().Batch())
	}
}

func (clientHandler) Outcome(s *endpoint.Sender, o *endpoint.Outcome) {
	s.Data().(subscriber).Outcome(o, s.Conn().Batch())
}

func (clientHandler) Credit(s *endpoint.Sender) {
	s.Data().(subscriber).CreditChanged(s.Conn().Batch())
}

func (h clientHandler) Detached(l endpoint.Link, how endpoint.Detached) {
	switch x := l.Data().(type) {
	case *Publisher:
		x.Close(how)
	case subscriber:
		h.f.Table.RemoveConsumer(x.address, x.SendQueue)
		h.f.Temporaries.Detach(x.address, l)
		x.Close(l.Conn().Batch())
	}
}

// limited returns the context for one operation of a client.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// connect opens a session on a new connection, which lasts until the test ends.
func connect(t *testing.T, f *Forwarder) *goamqp.Session {
	t.Helper()
	near, far := net.Pipe()
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	server := endpoint.Accept(far, endpoint.Config{ContainerID: f.cfg.Node, Budget: f.Budget}, clientHandler{f: f})
	wg.Go(func() { _ = server.Run(context.Background()) })
	conn, err := goamqp.NewConn(limited(t), near, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(limited(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func newSender(t *testing.T, f *Forwarder, address string, o *goamqp.SenderOptions) *goamqp.Sender {
	t.Helper()
	s, err := connect(t, f).NewSender(limited(t), address, o)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func newReceiver(t *testing.T, f *Forwarder, address string, o goamqp.ReceiverOptions) *goamqp.Receiver {
	t.Helper()
	r, err := connect(t, f).NewReceiver(limited(t), address, &o)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// publish sends the messages numbered from to to-1 without waiting in between, and expects all to be accepted.
func publish(t *testing.T, s *goamqp.Sender, from, to int) {
	t.Helper()
	ctx := limited(t)
	var wg sync.WaitGroup
	defer wg.Wait()
	for i := from; i < to; i++ {
		receipt, err := s.SendWithReceipt(ctx, goamqp.NewMessage([]byte(strconv.Itoa(i))), nil)
		if err != nil {
			t.Fatalf("message %d: %v", i, err)
		}
		wg.Go(func() {
			state, err := receipt.Wait(ctx)
			if _, ok := state.(*goamqp.StateAccepted); !ok || err != nil {
				t.Errorf("message %d: got %T, %v, want accepted", i, state, err)
			}
		})
	}
}

func receive(t *testing.T, r *goamqp.Receiver) *goamqp.Message {
	t.Helper()
	m, err := r.Receive(limited(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// acceptAll accepts every message until the test ends.
func acceptAll(t *testing.T, r *goamqp.Receiver) {
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		for {
			m, err := r.Receive(t.Context(), nil)
			if err != nil || r.AcceptMessage(t.Context(), m) != nil {
				return
			}
		}
	})
}

// awaitIdle returns when the forwarder and its clients have done all that they can, also at the next tick.
func awaitIdle() { time.Sleep(TickInterval + time.Millisecond) }
