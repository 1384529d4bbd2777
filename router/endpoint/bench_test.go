package endpoint

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// sink is a handler that accepts every delivery.
type sink struct {
	BaseHandler
	window uint32
	n      int
	want   int
	done   chan struct{}
}

func (f *sink) Attached(l Link) {
	if r, ok := l.(*Receiver); ok {
		r.Accept(r.AttachResponse(), f.window)
	}
}

func (f *sink) Delivered(r *Receiver, d *Delivery) {
	b := r.Conn().Batch()
	if !d.Settled {
		r.Settle(d.Ref, amqp.Accepted{}, b)
	}
	r.Grant(1, b)
	if f.n++; f.n == f.want {
		close(f.done)
	}
}

// pump is a handler that sends as long as it has credit.
type pump struct {
	BaseHandler
	m       *Message
	prefix  []byte
	left    int
	settled bool
	final   int
	want    int
	done    chan struct{}
	started bool
	start   chan struct{}
	run     chan struct{}
	snd     *Sender
}

func (p *pump) Opened(c *Conn, _ *amqp.Open) {
	s, err := c.Begin()
	if err != nil {
		panic(err)
	}
	p.snd, err = s.NewSender(amqp.Attach{Name: "b", SndSettleMode: amqp.SenderMixed, Source: &amqp.Source{}, Target: &amqp.Target{}}, nil)
	if err != nil {
		panic(err)
	}
}

func (p *pump) Credit(s *Sender) {
	if !p.started {
		p.started = true
		close(p.start)
		<-p.run // wait until the benchmark timer has started
	}
	p.send(s, s.Conn().Batch())
}

func (p *pump) send(s *Sender, b *Batch) {
	o := Outgoing{Prefix: p.prefix, Message: p.m, Tail: p.m.Bytes(), Settled: p.settled}
	for p.left > 0 {
		if _, err := s.Send(&o, b); err != nil {
			return
		}
		p.left--
	}
}

func (p *pump) Outcome(s *Sender, o *Outcome) {
	if p.final++; p.final == p.want {
		close(p.done)
	}
}

func tcpPair(b testing.TB) (isClient, accepted net.Conn) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	defer l.Close()
	ch := make(chan net.Conn, 1)
	go func() {
		nc, _ := l.Accept()
		ch <- nc
	}()
	if isClient, err = net.Dial("tcp", l.Addr().String()); err != nil {
		b.Fatal(err)
	}
	return isClient, <-ch
}

// BenchmarkTransfer sends messages between two engines in this process, over loopback TCP.
func BenchmarkTransfer(b *testing.B) {
	for _, size := range []int{128, 1024, 32 << 10} {
		for _, settled := range []bool{false, true} {
			b.Run(fmt.Sprintf("%dB/settled=%v", size, settled), func(b *testing.B) {
				benchTransfer(b, 0, size, settled)
			})
		}
	}
}

// BenchmarkPrefix is like BenchmarkTransfer, with a per-delivery prefix as used between nodes and for stored messages.
func BenchmarkPrefix(b *testing.B) {
	for _, settled := range []bool{false, true} {
		b.Run(fmt.Sprintf("settled=%v", settled), func(b *testing.B) { benchTransfer(b, 100, 128, settled) })
	}
}

func benchTransfer(b *testing.B, prefix, size int, settled bool) {
	out, in := tcpPair(b)
	f := &sink{window: 1000, want: b.N, done: make(chan struct{})}
	body := make([]byte, size)
	payload := append([]byte{0, 0x53, 0x75, 0xb0, byte(size >> 24), byte(size >> 16), byte(size >> 8), byte(size)}, body...)
	p := &pump{m: NewMessage(payload, nil), left: b.N, settled: settled, want: b.N,
		done: make(chan struct{}), start: make(chan struct{}), run: make(chan struct{})}
	p.prefix = make([]byte, prefix)
	snd, rcv := Client(out, testConfig(), p), Accept(in, testConfig(), f)
	ctx, cancel := context.WithCancel(context.Background())
	ran := make(chan error, 2)
	go func() { ran <- snd.Run(ctx) }()
	go func() { ran <- rcv.Run(ctx) }()
	<-p.start
	b.SetBytes(int64(size))
	b.ReportAllocs()
	b.ResetTimer()
	close(p.run)
	<-f.done
	if !settled {
		<-p.done
	}
	b.StopTimer()
	st := snd.Stats()
	b.ReportMetric(float64(b.N)/float64(st.Writes), "msg/write")
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "msg/s")
	cancel()
	<-ran
	<-ran
}

// forwarder is a minimal router: it forwards deliveries from one connection to another, and outcomes back.
type forwarder struct {
	BaseHandler
	out     *Sender
	ok      chan struct{}
	mu      sync.Mutex
	waiting []queuedSend
	buf     [2000]queuedSend
}

type backRef struct {
	r   *Receiver
	ref DeliveryRef
}

func (m *forwarder) Attached(l Link) {
	switch l := l.(type) {
	case *Sender:
		m.out = l
		l.Accept(l.AttachResponse())
		close(m.ok)
	case *Receiver:
		l.Accept(l.AttachResponse(), 1000)
	}
}

func (m *forwarder) Delivered(r *Receiver, d *Delivery) {
	o := Outgoing{Message: d.Message.Retain(), Tail: d.Message.Bytes(), Settled: d.Settled}
	if !d.Settled {
		o.Cookie = &backRef{r, d.Ref}
	}
	m.mu.Lock()
	m.waiting = append(m.waiting, queuedSend{o, r})
	m.sendLocked(r.Conn().Batch())
	m.mu.Unlock()
}

type queuedSend struct {
	o Outgoing
	r *Receiver
}

func (m *forwarder) sendLocked(b *Batch) {
	for len(m.waiting) > 0 {
		h := &m.waiting[0]
		if _, err := m.out.Send(&h.o, b); err != nil {
			return
		}
		h.o.Message.Release()
		if h.o.Settled {
			h.r.Grant(1, b)
		}
		if m.waiting = m.waiting[1:]; len(m.waiting) == 0 {
			m.waiting = m.buf[:0]
		}
	}
}

func (m *forwarder) Credit(s *Sender) {
	m.mu.Lock()
	m.sendLocked(s.Conn().Batch())
	m.mu.Unlock()
}

func (m *forwarder) Outcome(s *Sender, o *Outcome) {
	if w := o.Cookie.(*backRef); o.Final {
		b := s.Conn().Batch()
		w.r.Settle(w.ref, o.State, b)
		w.r.Grant(1, b)
	}
}

// sinkClient is a sink that attaches its own receiving link.
type sinkClient struct{ sink }

func (f *sinkClient) Opened(c *Conn, _ *amqp.Open) {
	s, err := c.Begin()
	if err == nil {
		_, err = s.NewReceiver(amqp.Attach{Name: "t", SndSettleMode: amqp.SenderMixed,
			Source: &amqp.Source{}, Target: &amqp.Target{}}, 4000, nil)
	}
	if err != nil {
		panic(err)
	}
}

// BenchmarkForward sends messages from a client through a forwarder to another client, all in this process.
func BenchmarkForward(b *testing.B) {
	for _, size := range []int{128, 1024} {
		for _, settled := range []bool{false, true} {
			b.Run(fmt.Sprintf("%dB/settled=%v", size, settled), func(b *testing.B) {
				benchForward(b, size, settled)
			})
		}
	}
}

func benchForward(b *testing.B, size int, settled bool) {
	pubOut, pubIn := tcpPair(b)
	subOut, subIn := tcpPair(b)
	payload := append([]byte{0, 0x53, 0x75, 0xb0, byte(size >> 24), byte(size >> 16), byte(size >> 8), byte(size)}, make([]byte, size)...)
	m := &forwarder{ok: make(chan struct{})}
	f := &sinkClient{sink{want: b.N, done: make(chan struct{})}}
	p := &pump{m: NewMessage(payload, nil), left: b.N, settled: settled, want: b.N,
		done: make(chan struct{}), start: make(chan struct{}), run: make(chan struct{})}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	run := func(c *Conn) {
		wg.Go(func() {
			_ = c.Run(ctx)
		})
	}
	run(Accept(subIn, testConfig(), m))
	run(Client(subOut, testConfig(), f))
	<-m.ok
	for m.out.Credit() == 0 {
		runtime.Gosched()
	}
	run(Accept(pubIn, testConfig(), m))
	run(Client(pubOut, testConfig(), p))
	<-p.start
	b.SetBytes(int64(size))
	b.ReportAllocs()
	b.ResetTimer()
	close(p.run)
	<-f.done
	if !settled {
		<-p.done
	}
	b.StopTimer()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "msg/s")
	cancel()
	wg.Wait()
}

// BenchmarkIDTable settles deliveries in order while a fixed number stay unsettled.
func BenchmarkIDTable(b *testing.B) {
	for _, unsettled := range []uint32{1, 100, 1000, 10_000} {
		b.Run(fmt.Sprintf("unsettled=%d", unsettled), func(b *testing.B) {
			var table idTable[uint32]
			v := new(uint32)
			id := uint32(0)
			for ; id < unsettled; id++ {
				table.put(id, v)
			}
			b.ReportAllocs()
			for b.Loop() {
				table.put(id, v)
				table.each(id-unsettled, id-unsettled, func(id uint32, _ *uint32) { table.remove(id) })
				id++
			}
		})
	}
}

// BenchmarkSend measures Send and frame encoding, without a socket.
func BenchmarkSend(b *testing.B) {
	for _, prefix := range []int{0, 100} {
		for _, settled := range []bool{false, true} {
			b.Run(fmt.Sprintf("prefix=%d/settled=%v", prefix, settled), func(b *testing.B) { benchSend(b, prefix, settled) })
		}
	}
}

func benchSend(b *testing.B, prefix int, settled bool) {
	c := Accept(nil, testConfig(), BaseHandler{})
	c.limits.maxFrameSize, c.opening.sent, c.opening.remote = maxOutFrameSize, true, &amqp.Open{}
	s := c.newSessionLocked()
	s.beginSent, s.remote, s.remoteWindow = true, &amqp.Begin{}, 1<<31
	snd := s.addLinkLocked(amqp.RoleSender, "l").snd
	snd.local.SndSettleMode, snd.attachSent, snd.remote, snd.credit = amqp.SenderMixed, true, &amqp.Attach{}, 1<<31
	m := NewMessage(make([]byte, 128), nil)
	o := Outgoing{Prefix: make([]byte, prefix), Message: m, Tail: m.Bytes(), Settled: settled}
	w := &writer{c: c}
	b.ReportAllocs()
	for b.Loop() {
		for range 64 {
			if _, err := snd.Send(&o, nil); err != nil {
				b.Fatal(err)
			}
		}
		w.appendFramesLocked()
		for i := range w.copies {
			w.copies[i].message.Release()
		}
		w.buf, w.copies = w.buf[:0], w.copies[:0]
		s.receiveDispositionLocked(&amqp.Disposition{Role: amqp.RoleReceiver, First: s.nextID - 64, Last: s.nextID - 1, Settled: true})
		c.events = c.events[:0]
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/64, "ns/msg")
}
