package endpoint

import (
	"context"
	"io"
	"math/rand/v2"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// fuzzHandler exercises most of the API in response to events, so that every kind of pending frame meets the fuzzed
// input.
type fuzzHandler struct {
	t        *testing.T
	n        int
	snd      []*Sender
	attached map[Link]bool
	due      map[int]bool // cookies that have no final outcome yet
	closed   bool

	begins    bool // begins a session and attaches links of its own
	ours      [2]Link
	endsLinks bool // sometimes ends links and sessions
}

// Opened begins a session and attaches two links if h.begins is set.
func (h *fuzzHandler) Opened(c *Conn, _ *amqp.Open) {
	if !h.begins {
		return
	}
	s, err := c.Begin()
	if err != nil {
		return
	}
	if l, err := s.NewSender(amqp.Attach{Name: "ours-out", Source: &amqp.Source{}, Target: &amqp.Target{Address: "a"}}, nil); err == nil {
		h.attached[l], h.ours[0] = true, l
	}
	if l, err := s.NewReceiver(amqp.Attach{Name: "ours-in", Source: &amqp.Source{Address: "a"}, Target: &amqp.Target{}},
		10, nil); err == nil {
		h.attached[l], h.ours[1] = true, l
	}
}

func (h *fuzzHandler) Begun(*Session) {}

func (h *fuzzHandler) Attached(l Link) {
	if l == h.ours[0] || l == h.ours[1] { // the response to a local attach
		if s, ok := l.(*Sender); ok {
			h.snd = append(h.snd, s)
		}
		return
	}
	if h.attached[l] {
		h.t.Error("attached twice")
	}
	h.attached[l] = true
	h.n++
	switch l := l.(type) {
	case *Sender:
		h.snd = append(h.snd, l)
		if h.n%5 == 0 {
			l.Refuse(amqp.Errorf("test:no", ""))
		} else {
			l.Accept(l.AttachResponse())
		}
	case *Receiver:
		a := l.AttachResponse()
		for i := range h.n % 40 {
			a.Unsettled = append(a.Unsettled, amqp.UnsettledDelivery{Tag: []byte{byte(i)}})
		}
		l.Accept(a, 10)
	}
}

func (h *fuzzHandler) PendingWork(*Conn, []byte) {}

func (h *fuzzHandler) Delivered(r *Receiver, d *Delivery) {
	h.n++
	if h.n%3 > 0 {
		r.Settle(d.Ref, amqp.Accepted{}, r.Conn().Batch())
	}
	r.Grant(1, r.Conn().Batch())
	for _, s := range h.snd {
		o := Outgoing{Message: d.Message, Tail: d.Message.Bytes(), Cookie: h.n, Settled: h.n%2 == 0}
		if d.Stream != nil {
			o.Tap = d.Stream.Tap(int64(h.n%3), 100)
			o.Prefix = make([]byte, h.n%5)
		}
		_, err := s.Send(&o, nil)
		if err != nil && o.Tap != nil {
			o.Tap.Close()
		}
		if err == nil && s.local.SndSettleMode != amqp.SenderSettled && (h.n%2 != 0 || s.local.SndSettleMode == amqp.SenderUnsettled) {
			h.due[h.n] = true
		}
		h.n++
	}
	switch {
	case !h.endsLinks:
	case h.n%17 == 0:
		r.Detach(true, amqp.Errorf("test:bored", ""))
	case h.n%37 == 0 && len(h.snd) > 0:
		h.snd[h.n%len(h.snd)].Detach(h.n%2 == 0, nil)
	case h.n%101 == 0:
		r.Session().End(amqp.Errorf("test:bored", ""))
	}
}

func (h *fuzzHandler) StreamEnded(r *Receiver, st *Stream, complete bool) {
	r.Grant(1, r.Conn().Batch())
}

func (h *fuzzHandler) SenderState(*Receiver, DeliveryRef, amqp.DeliveryState, bool) {}

func (h *fuzzHandler) Outcome(s *Sender, o *Outcome) {
	if o.Final {
		if !h.due[o.Cookie.(int)] {
			h.t.Error("unexpected final outcome")
		}
		delete(h.due, o.Cookie.(int))
	}
}

func (h *fuzzHandler) Credit(s *Sender) {
	h.n++
	if _, err := s.Send(&Outgoing{Prefix: make([]byte, h.n%2000), Cookie: h.n}, nil); err == nil &&
		s.local.SndSettleMode != amqp.SenderSettled {
		h.due[h.n] = true
	}
	if s.Draining() {
		s.Drained(nil)
	}
}

func (h *fuzzHandler) SenderFlow(*Receiver, map[amqp.Symbol]any) {}
func (h *fuzzHandler) Drained(*Receiver)                         {}
func (h *fuzzHandler) Dropped(*Sender, int)                      {}

func (h *fuzzHandler) Detached(l Link, d Detached) {
	if !h.attached[l] {
		h.t.Error("Detached without Attached")
	}
	delete(h.attached, l)
	h.n++
	if h.n%4 == 0 {
		l.HoldDetach()
	}
	if h.n%3 == 0 {
		go l.Session().HoldEnd()()
	}
}

func (h *fuzzHandler) Ended(*Session, *amqp.Error) {}
func (h *fuzzHandler) Closed(*Conn, error)         { h.closed = true }

// script turns bytes into well-formed frames, so that the fuzzer gets past the decoder. Each byte selects a
// performative and its fields from small ranges.
func script(data []byte) []byte {
	if len(data) == 0 {
		return nil
	}
	seed := uint64(0)
	more := false // a delivery is in progress on handle 0
	var b []byte
	for i, c := range data {
		seed = seed*31 + uint64(c)
		rng := rand.New(rand.NewPCG(seed, uint64(i)))
		n := func(limit int) uint32 { return uint32(rng.IntN(limit)) }
		opt := func(limit int) amqp.Optional[uint32] {
			if rng.IntN(5) == 0 {
				return amqp.Optional[uint32]{}
			}
			return amqp.Some(n(limit))
		}
		yes := func(of int) bool { return rng.IntN(of) == 0 }
		channel := uint16(0)
		if yes(6) {
			channel = uint16(n(3))
		}
		var p amqp.Performative
		var payload []byte
		switch c % 16 {
		case 0, 1, 2:
			a := attach(amqp.Role(yes(2)), n(5), string(rune('a'+n(6))))
			a.SndSettleMode, a.RcvSettleMode = amqp.SenderSettleMode(n(3)), amqp.ReceiverSettleMode(n(2))
			if yes(9) {
				a.Unsettled = []amqp.UnsettledDelivery{}
			}
			p = a
		case 3, 4, 5:
			p = &amqp.Flow{
				NextIncomingID: opt(20), IncomingWindow: n(50), NextOutgoingID: n(20), Handle: opt(3), DeliveryCount: opt(20),
				LinkCredit: opt(30), Available: opt(3), Drain: yes(4), Echo: yes(3),
			}
		case 6, 7, 8, 9, 10:
			t := &amqp.Transfer{
				DeliveryID: amqp.Some(uint32(i)), DeliveryTag: []byte{byte(i)}, MessageFormat: amqp.Some(n(2)),
				More: yes(4), Aborted: yes(12), Resume: yes(20), State: amqp.DeliveryState(nil),
			}
			if yes(3) {
				t.Settled = amqp.Some(yes(2))
			}
			if more != yes(9) {
				t.DeliveryID, t.DeliveryTag = amqp.Optional[uint32]{}, nil
			}
			if yes(9) {
				t.Handle = n(4)
			}
			more = t.More && !t.Aborted
			p, payload = t, make([]byte, n(700))
		case 11, 12, 13:
			states := []amqp.DeliveryState{nil, amqp.Accepted{}, amqp.Released{},
				amqp.Modified{DeliveryFailed: true}, amqp.Rejected{}, amqp.Received{}}
			first := n(40)
			p = &amqp.Disposition{Role: amqp.Role(yes(2)), First: first, Last: first + n(50),
				Settled: yes(2), State: states[rng.IntN(len(states))]}
		case 14:
			p = &amqp.Detach{Handle: n(3), Closed: yes(2)}
		default:
			switch {
			case yes(2):
				b = append(b, frameBytes(channel, &amqp.End{}, nil)...)
				p = &amqp.Begin{IncomingWindow: n(100), OutgoingWindow: n(100), HandleMax: n(20)}
			case yes(10):
				p = &amqp.Close{}
			default:
				b = amqp.AppendHeartbeat(b)
				continue
			}
		}
		b = append(b, frameBytes(channel, p, payload)...)
	}
	return b
}

// awaitFlow reads until the connection sends a flow.
func awaitFlow(r io.Reader) {
	var b []byte
	buf := make([]byte, 1024)
	for {
		n, err := r.Read(buf)
		if err != nil {
			return
		}
		b = append(b, buf[:n]...)
		for rest := b[min(8, len(b)):]; ; {
			var f amqp.Frame
			var ok bool
			if f, rest, ok, err = amqp.NextFrame(rest, 1<<20); err != nil || !ok {
				break
			}
			if code, _ := amqp.PerformativeCode(f.Body); code == amqp.CodeFlow {
				return
			}
		}
	}
}

// FuzzConnection sends a valid opening followed by raw bytes (even mode) or by frames generated from them (odd mode).
// The engine must not panic, hang or leak, and the handler must see the end of every link and delivery.
func FuzzConnection(f *testing.F) {
	_, second := conversation()
	f.Add(byte(0), second)
	f.Add(byte(2), []byte("\x00\x00\x00\x08\x02\x00\x00\x00GET / HTTP/1.1"))
	f.Add(byte(1), []byte("the quick brown fox jumps over the lazy dog"))
	f.Add(byte(3), []byte{0, 1, 3, 6, 6, 6, 11, 14, 15, 0, 2, 4, 7, 12})
	rng := rand.New(rand.NewPCG(1, 1))
	for range 20 {
		b := make([]byte, 300)
		for i := range b {
			b[i] = byte(rng.Uint32())
		}
		f.Add(byte(1), b)
		f.Add(byte(5+2*rng.IntN(100)), b)
	}
	// Seeds for streams: many transfers, few ends.
	for i := range byte(20) {
		b := make([]byte, 200)
		for i := range b {
			b[i] = []byte{6, 7, 8, 9, 10, 6, 7, 8, 3, 11}[rng.IntN(10)]
		}
		b[100+int(i)] = []byte{14, 15, 0}[i%3]
		f.Add(5+8*i, b)
	}
	f.Fuzz(func(t *testing.T, mode byte, data []byte) {
		testenv.LimitCost(t, len(data))
		if len(data) > 4096 {
			return
		}
		if mode%2 == 1 {
			data = script(data)
		}
		ours, theirs := net.Pipe()
		h := &fuzzHandler{t: t, attached: map[Link]bool{}, due: map[int]bool{}}
		budget := NewBudget(1 << 30)
		cfg := Config{ContainerID: "x", ChannelMax: 2, HandleMax: 10, SessionWindow: 16,
			Budget: budget, MaxMessageSize: 2000, CloseTimeout: time.Second}
		if mode&4 != 0 {
			// small limits, so that nothing blocks forever
			cfg.StreamThreshold, cfg.MaxStreamLag, cfg.WindowBytes = 1+int64(mode), 300, 2000
		}
		c := Accept(ours, cfg, h)
		ran := make(chan struct{})
		go func() {
			defer close(ran)
			_ = c.Run(context.Background())
		}()
		drained, credit := make(chan struct{}), make(chan struct{})
		go func() {
			defer close(drained)
			awaitFlow(theirs)
			close(credit)
			_, _ = io.Copy(io.Discard, theirs)
		}()
		b := amqp.HeaderAMQP.Append(nil)
		b = append(b, frameBytes(0, &amqp.Open{ContainerID: "y", MaxFrameSize: 512 + uint32(mode)*16, ChannelMax: 2}, nil)...)
		for channel := range uint16(3) {
			b = append(b, frameBytes(channel, &amqp.Begin{IncomingWindow: 100, OutgoingWindow: 100, HandleMax: 10}, nil)...)
		}
		b = append(b, frameBytes(0, attach(amqp.RoleSender, 0, "in"), nil)...)
		b = append(b, frameBytes(0, attach(amqp.RoleReceiver, 1, "out"), nil)...)
		b = append(b, frameBytes(0, credits(1, 0, 20), nil)...)
		_ = theirs.SetWriteDeadline(time.Now().Add(10 * time.Second))
		if _, err := theirs.Write(b); err != nil {
			t.Fatalf("opening: %v", err)
		}
		<-credit
		_, _ = theirs.Write(data)
		_ = theirs.Close()
		select {
		case <-ran:
		case <-time.After(10 * time.Second):
			t.Fatal("Run did not return")
		}
		<-drained
		if !h.closed || len(h.attached) != 0 || len(h.due) != 0 {
			t.Errorf("closed %v, %d links not detached, %d outcomes due", h.closed, len(h.attached), len(h.due))
		}
		if budget.Used() != 0 {
			t.Errorf("%d bytes left in the budget", budget.Used())
		}
	})
}

// FuzzConversation runs a client or server against a stateful peer that mostly follows the protocol. The engine must
// not panic, hang or leak, and must not report a violation that the peer did not commit.
func FuzzConversation(f *testing.F) {
	rng := rand.New(rand.NewPCG(2, 2))
	for i := range 40 {
		b := make([]byte, 100+20*i)
		for i := range b {
			b[i] = byte(rng.Uint32())
		}
		f.Add(byte(i), b)
	}
	f.Fuzz(func(t *testing.T, mode byte, choices []byte) {
		testenv.LimitCost(t, len(choices))
		if len(choices) > 2000 {
			return
		}
		synctest.Test(t, func(t *testing.T) { runWithModelPeer(t, mode, choices) })
	})
}

// runWithModelPeer runs one conversation. A leaked goroutine fails the test, because the synctest bubble cannot end.
func runWithModelPeer(t *testing.T, mode byte, choices []byte) {
	isClient, sasl, streams := mode&1 != 0, mode&2 != 0, mode&4 != 0
	ours, theirs := net.Pipe()
	budget := NewBudget(1 << 30)
	h := &fuzzHandler{t: t, attached: map[Link]bool{}, due: map[int]bool{}, begins: isClient || mode&8 != 0, endsLinks: mode&16 != 0}
	cfg := Config{ContainerID: "x", ChannelMax: 2, HandleMax: 3, SessionWindow: 16, Budget: budget, MaxMessageSize: maxModelMessage}
	if streams {
		cfg.StreamThreshold, cfg.MaxStreamLag, cfg.WindowBytes = 1+int64(mode), 300, 2000
	}
	if isClient && sasl {
		cfg.SASL = &Credentials{}
	}
	c := newConn(ours, cfg, h, isClient)
	ran := make(chan struct{})
	go func() {
		defer close(ran)
		_ = c.Run(context.Background())
	}()
	p := &modelPeer{t: t, nc: theirs, choices: choices, conforming: true, theirs: map[uint16]*modelSession{}}
	go p.read()
	p.greet(isClient, sasl)
	p.play()
	_ = theirs.Close()
	<-ran
	if !h.closed || len(h.attached) != 0 || len(h.due) != 0 {
		t.Errorf("closed %v, %d links not detached, %d outcomes due", h.closed, len(h.attached), len(h.due))
	}
	if budget.Used() != 0 {
		t.Errorf("%d bytes left in the budget", budget.Used())
	}
}
