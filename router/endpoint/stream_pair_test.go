package endpoint

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// hub streams each incoming message to all outgoing links, and accepts it on the first outcome.
type hub struct {
	BaseHandler
	mu   *sync.Mutex
	outs map[*Sender]bool
}

func (h *hub) Attached(l Link) {
	switch l := l.(type) {
	case *Sender:
		h.mu.Lock()
		h.outs[l] = true
		h.mu.Unlock()
		l.Accept(l.AttachResponse())
	case *Receiver:
		l.Accept(l.AttachResponse(), 3)
	}
}

func (h *hub) Detached(l Link, _ Detached) {
	if s, ok := l.(*Sender); ok {
		h.mu.Lock()
		delete(h.outs, s)
		h.mu.Unlock()
	}
}

func (h *hub) Delivered(r *Receiver, d *Delivery) {
	b := r.Conn().Batch()
	// The lock gives all links the same message order, which avoids the deadlock described in the package comment.
	h.mu.Lock()
	defer h.mu.Unlock()
	ref := d.Ref
	once := &sync.Once{}
	for s := range h.outs {
		o := Outgoing{Message: d.Message, Tail: d.Message.Bytes(), Cookie: func(b *Batch) {
			once.Do(func() { r.Settle(ref, amqp.Accepted{}, b) })
		}}
		if d.Stream != nil {
			if o.Tap = d.Stream.Tap(0, 0); o.Tap == nil {
				continue
			}
		}
		if _, err := s.Send(&o, b); err != nil && o.Tap != nil {
			o.Tap.Close()
		}
	}
	if d.Stream == nil {
		r.Grant(1, b)
	}
}

func (h *hub) StreamEnded(r *Receiver, st *Stream, complete bool) { r.Grant(1, r.Conn().Batch()) }

func (h *hub) Outcome(s *Sender, o *Outcome) {
	if o.Final && !o.Lost {
		o.Cookie.(func(*Batch))(s.Conn().Batch())
	}
}

// publisher sends messages of random sizes and cancels some of them.
type publisher struct {
	BaseHandler
	rng  *rand.Rand
	left int
	next uint32
	refs []SendRef
	done func()
}

func (a *publisher) Opened(c *Conn, _ *amqp.Open) {
	s, err := c.Begin()
	if err == nil {
		_, err = s.NewSender(amqp.Attach{Name: "a", SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{}, Target: &amqp.Target{}}, nil)
	}
	if err != nil {
		panic(err)
	}
}

func (a *publisher) Credit(s *Sender) {
	b := s.Conn().Batch()
	for a.left > 0 {
		m := NewMessage(checksummed(a.next, a.rng.IntN(1<<(10+a.rng.IntN(12)))), nil)
		ref, err := s.Send(&Outgoing{Message: m, Tail: m.Bytes()}, b)
		m.Release()
		if err != nil {
			break
		}
		a.left--
		a.next++
		a.refs = append(a.refs, ref)
		if i := a.rng.IntN(len(a.refs)); a.rng.IntN(4) == 0 {
			s.Abort(a.refs[i])
		}
	}
	if a.left == 0 {
		a.done()
	}
}

// Detached is called if the hub evicted the link for lack of memory.
func (a *publisher) Detached(Link, Detached) { a.done() }

// consumer verifies the messages that it receives. It may be slow or disconnect early.
type consumer struct {
	BaseHandler
	t         *testing.T
	pause     time.Duration
	quitAfter int // disconnect after this many messages
	n         atomic.Int32
}

func (c *consumer) Opened(conn *Conn, _ *amqp.Open) {
	s, err := conn.Begin()
	if err == nil {
		_, err = s.NewReceiver(amqp.Attach{Name: "c", SndSettleMode: amqp.SenderMixed,
			Source: &amqp.Source{}, Target: &amqp.Target{}}, 100, nil)
	}
	if err != nil {
		panic(err)
	}
}

func (c *consumer) Delivered(r *Receiver, d *Delivery) {
	if _, err := verify(d.Message.Bytes()); err != nil {
		c.t.Error(err)
	}
	time.Sleep(c.pause)
	b := r.Conn().Batch()
	r.Settle(d.Ref, amqp.Accepted{}, b)
	r.Grant(1, b)
	switch n := int(c.n.Add(1)); {
	case n != c.quitAfter:
	case n%2 == 0:
		r.Conn().Abort()
	default:
		r.Detach(true, nil)
	}
}

// TestConcurrentStreamsArriveIntactAndLeakNoMemory fans out messages of all sizes while some peers disconnect, and checks that received messages
// are intact and that no memory leaks.
func TestConcurrentStreamsArriveIntactAndLeakNoMemory(t *testing.T) {
	testenv.Slow(t)
	for round := range 3 {
		budget := NewBudget(64 << 20)
		shared := &hub{mu: &sync.Mutex{}, outs: map[*Sender]bool{}}
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		var running, authors sync.WaitGroup
		run := func(cfg Config, h Handler) *Conn {
			out, in := tcpPair(t)
			middle := Accept(in, Config{ContainerID: "hub", Budget: budget, StreamThreshold: 20_000,
				MaxStreamLag: 100_000, WindowBytes: 300_000, MaxFrameSize: 8192 << (round % 3)}, shared)
			edge := Client(out, cfg, h)
			for _, c := range []*Conn{middle, edge} {
				running.Go(func() { _ = c.Run(ctx) })
			}
			return edge
		}
		var customers []*consumer
		var conns []*Conn
		for i := range 6 {
			c := &consumer{t: t}
			if i > 2 {
				c.pause, c.quitAfter = time.Duration(i)*time.Millisecond, 10*i+i%2
			}
			customers = append(customers, c)
			conns = append(conns, run(Config{ContainerID: "c", SessionWindow: uint32(4 + 30*(i%3)), MaxFrameSize: 4096 << i}, c))
		}
		for {
			shared.mu.Lock()
			n := len(shared.outs)
			shared.mu.Unlock()
			if n == len(customers) {
				break
			}
			time.Sleep(time.Millisecond)
		}
		for i := range 4 {
			authors.Add(1)
			conns = append(conns, run(Config{ContainerID: "a"},
				&publisher{rng: rand.New(rand.NewPCG(uint64(round), uint64(i))), left: 100, done: sync.OnceFunc(authors.Done)}))
		}
		authors.Wait()
		for i, c := range conns {
			if i%2 == 0 {
				c.Close(nil)
			} else {
				c.Abort()
			}
		}
		running.Wait()
		cancel()
		if n := budget.Used(); n != 0 {
			t.Errorf("round %d: %d bytes left in the budget", round, n)
		}
		for i, c := range customers {
			t.Logf("round %d: consumer %d received %d messages", round, i, c.n.Load())
		}
	}
}
