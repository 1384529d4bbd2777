package router

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/store"
)

// rawConn is a client that says what the test says, frame by frame, with one session.
type rawConn struct {
	t  *testing.T
	nc net.Conn
	in []byte
	id uint32 // of the next delivery
}

// dialWire begins a session and attaches a link: handle 0, that sends or receives. The peer may send so many frames.
func dialWire(t *testing.T, r *Router, role amqp.Role, address string, window uint32) *rawConn {
	t.Helper()
	return dialWireWith(t, r, role, &amqp.Source{Address: address}, window)
}

func dialWireWith(t *testing.T, r *Router, role amqp.Role, source *amqp.Source, window uint32) *rawConn {
	t.Helper()
	return dialWireAs(t, r, &amqp.Attach{Role: role, Source: source, Target: &amqp.Target{Address: source.Address}}, window)
}

func dialWireAs(t *testing.T, r *Router, a *amqp.Attach, window uint32) *rawConn {
	t.Helper()
	return dialWireFrom(t, r, func(address net.Addr) string { return fmt.Sprint("wire", address) }, a, window)
}

// dialWireFrom says which container-id the client has that is at an address.
func dialWireFrom(t *testing.T, r *Router, container func(net.Addr) string, a *amqp.Attach, window uint32) *rawConn {
	t.Helper()
	nc, err := net.Dial("tcp", r.cfg.Clients.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	w := &rawConn{t: t, nc: nc}
	if _, err := nc.Write(amqp.HeaderAMQP.Append(nil)); err != nil {
		t.Fatal(err)
	}
	w.say(&amqp.Open{ContainerID: container(nc.LocalAddr()), MaxFrameSize: 64 << 10, ChannelMax: 1})
	w.say(&amqp.Begin{IncomingWindow: window, OutgoingWindow: 1 << 30, HandleMax: 10})
	a.Name, a.SndSettleMode = "wire", amqp.SenderMixed
	if a.Role == amqp.RoleSender {
		a.InitialDeliveryCount = amqp.Some(uint32(0))
	}
	w.say(a)
	if a.Role == amqp.RoleReceiver {
		w.say(&amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: window, OutgoingWindow: 1 << 30, Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(10))})
	}
	return w
}

func (w *rawConn) say(p amqp.Performative, payload ...byte) {
	w.t.Helper()
	b := amqp.BeginFrame(nil, amqp.FrameAMQP, 0)
	b = append(p.Append(b), payload...)
	_ = w.nc.SetWriteDeadline(time.Now().Add(hangs))
	if _, err := w.nc.Write(amqp.EndFrame(b, 0, 0)); err != nil {
		w.t.Fatal(err)
	}
}

// next reads the next frame of that type, whatever is before it.
func next[T amqp.Performative](w *rawConn) (T, []byte) {
	w.t.Helper()
	_ = w.nc.SetReadDeadline(time.Now().Add(hangs))
	buf := make([]byte, 64<<10)
	if len(w.in) == 0 {
		w.in = make([]byte, 0, 1<<17)
	}
	for {
		b := w.in
		if bytes.HasPrefix(b, []byte("AMQP")) {
			b = b[min(8, len(b)):]
		}
		f, rest, ok, err := amqp.NextFrame(b, 1<<20)
		if err != nil {
			w.t.Fatal(err)
		}
		if ok {
			body := append([]byte(nil), f.Body...)
			w.in = append([]byte(nil), rest...)
			if len(body) == 0 {
				continue
			}
			p, payload, err := amqp.DecodePerformative(body)
			if err != nil {
				w.t.Fatal(err)
			}
			if p, ok := p.(T); ok {
				return p, payload
			}
			continue
		}
		n, err := w.nc.Read(buf)
		if err != nil {
			w.t.Fatalf("no %T: %v", *new(T), err)
		}
		w.in = append(w.in, buf[:n]...)
	}
}

// credit waits until there is some.
func (w *rawConn) credit() {
	w.t.Helper()
	for {
		if f, _ := next[*amqp.Flow](w); f.LinkCredit.Or(0) > 0 {
			return
		}
	}
}

// begin sends the first frame of a delivery, part the others.
func (w *rawConn) begin(payload []byte) {
	w.say(&amqp.Transfer{DeliveryID: amqp.Some(w.id), DeliveryTag: []byte{byte(w.id)}, MessageFormat: amqp.Some(uint32(0)), More: true}, payload...)
	w.id++
}

func (w *rawConn) part(payload []byte, more bool) { w.say(&amqp.Transfer{More: more}, payload...) }

// large is a message with a body of so many bytes, and frames is it in pieces.
func large(size int) []byte {
	body := make([]byte, size)
	for i := range body {
		body[i] = byte(i >> 8 * 31)
	}
	m := amqp.Message{Data: [][]byte{body}}
	return m.Append(nil)
}

const piece = 32 << 10

func (w *rawConn) most(message []byte, but int) (rest []byte) {
	w.begin(message[:piece])
	for message = message[piece:]; len(message) > but; message = message[min(piece, len(message)):] {
		w.part(message[:min(piece, len(message))], true)
	}
	return message
}

// idle waits until a router holds no payloads, and has nothing to do with streams any more.
func idle(t *testing.T, routers ...*Router) {
	t.Helper()
	for _, r := range routers {
		eventually(t, "nothing is left of a message at "+r.cfg.Node, func() bool {
			n := r.fwd.Testing().IncomingStreams()
			return r.fwd.Budget.Used() < 1<<20 && n == 0
		})
	}
}

// The first bytes of a large message are out, here and at other nodes, before the last are in; it is answered when it is whole.
func TestLargeMessagesGoOutAsTheyComeIn(t *testing.T) {
	routers := start(t, plain, plain, plain)
	near, far := dialWire(t, routers[0], amqp.RoleReceiver, "films", 1<<20), dialWire(t, routers[1], amqp.RoleReceiver, "films", 1<<20)
	whole := receiver(t, routers[2], "films", 10)
	reaches(t, routers[0], "films", 3)
	pub := dialWire(t, routers[0], amqp.RoleSender, "films", 1<<20)
	pub.credit()
	for round := range uint32(3) {
		message := large(3<<20 + int(round))
		rest := pub.most(message, 100)
		got := [2][]byte{}
		for i, w := range []*rawConn{near, far} {
			for len(got[i]) < forward.MaxInline {
				tr, payload := next[*amqp.Transfer](w)
				got[i] = append(got[i], payload...)
				if !tr.More {
					t.Fatalf("the end is there after %d bytes", len(got[i]))
				}
			}
			// An early outcome is none before all is in.
			w.say(&amqp.Disposition{Role: amqp.RoleReceiver, First: round, Last: round, Settled: true, State: amqp.Accepted{}})
		}
		pub.part(rest, false)
		for i, w := range []*rawConn{near, far} {
			for {
				tr, payload := next[*amqp.Transfer](w)
				got[i] = append(got[i], payload...)
				if !tr.More {
					break
				}
			}
			if sha256.Sum256(got[i]) != sha256.Sum256(message) {
				t.Errorf("receiver %d got %d bytes of %d, or others", i, len(got[i]), len(message))
			}
		}
		if m := receive(t, whole); len(m.GetData()) != 3<<20+int(round) {
			t.Errorf("%d bytes came", len(m.GetData()))
		}
		if d, _ := next[*amqp.Disposition](pub); d.First != round || d.State != (amqp.Accepted{}) {
			t.Errorf("answered %+v", d)
		}
	}
	idle(t, routers...)
	if n := peerOf(routers[0], "b").Out.TestingStreamLinks(); n != 1 {
		t.Errorf("%d links for streams", n)
	}
}

// A publisher that aborts has all copies aborted, and no answer; one that leaves as well.
func TestAbortedLargeMessages(t *testing.T) {
	routers := start(t, plain, plain)
	near, far := dialWire(t, routers[0], amqp.RoleReceiver, "films", 1<<20), dialWire(t, routers[1], amqp.RoleReceiver, "films", 1<<20)
	reaches(t, routers[0], "films", 2)
	for _, leave := range []bool{false, true} {
		pub := dialWire(t, routers[0], amqp.RoleSender, "films", 1<<20)
		pub.credit()
		pub.most(large(2<<20), 1000)
		for _, w := range []*rawConn{near, far} {
			next[*amqp.Transfer](w)
		}
		if leave {
			pub.nc.Close()
		} else {
			pub.say(&amqp.Transfer{Aborted: true})
		}
		for _, w := range []*rawConn{near, far} {
			for {
				if tr, _ := next[*amqp.Transfer](w); tr.Aborted {
					break
				} else if !tr.More {
					t.Fatal("it came to its end")
				}
			}
		}
		idle(t, routers...)
		if !leave {
			// The link goes on, and the credit is there again.
			pub.say(&amqp.Transfer{DeliveryID: amqp.Some(pub.id), DeliveryTag: []byte{9}}, large(10)...)
			for _, w := range []*rawConn{near, far} {
				tr, _ := next[*amqp.Transfer](w)
				w.say(&amqp.Disposition{Role: amqp.RoleReceiver, First: tr.DeliveryID.Value, Last: tr.DeliveryID.Value, Settled: true, State: amqp.Accepted{}})
			}
			if d, _ := next[*amqp.Disposition](pub); d.First != pub.id || d.State != (amqp.Accepted{}) {
				t.Errorf("answered %+v", d)
			}
		}
	}
}

// What can't be read is refused, too.
func TestALargeMessageThatCannotBeRead(t *testing.T) {
	r := start(t, plain)[0]
	pub := dialWire(t, r, amqp.RoleSender, "films", 1<<20)
	pub.credit()
	message := large(2 << 20)
	message[2] = 0x10
	pub.part(pub.most(message, 1000), false)
	d, _ := next[*amqp.Disposition](pub)
	if s, ok := d.State.(amqp.Rejected); !ok || s.Error.Condition != amqp.ErrCondDecodeError {
		t.Errorf("answered %+v", d)
	}
}

// What the store withholds is routed when it says so, as far as it has come by then.
func TestWithheldLargeMessages(t *testing.T) {
	for _, then := range []store.AdmissionKind{store.Direct, store.Durable} {
		st, kept := keeping()
		st.admission = store.Admission{Kind: store.Wait}
		r := start(t, withStore(st))[0]
		rcv := dialWire(t, r, amqp.RoleReceiver, "films", 1<<20)
		reaches(t, r, "films", 1)
		pub := dialWire(t, r, amqp.RoleSender, "films", 1<<20)
		pub.credit()
		message := large(2 << 20)
		rest := pub.most(message, 1000)
		eventually(t, "it is held", func() bool { return r.fwd.Budget.Used() > 1<<20 })
		st.admit(store.Admission{Kind: then})
		st.changed()
		pub.part(rest, false)
		if then == store.Durable {
			k := <-kept
			if !bytes.Equal(k.bytes, message) {
				t.Errorf("%d bytes are kept of %d", len(k.bytes), len(message))
			}
			k.Receipt.Done(store.Result{Kind: store.Committed})
		}
		got := 0
		for {
			tr, payload := next[*amqp.Transfer](rcv)
			if got += len(payload); !tr.More {
				break
			}
		}
		if got != len(message) {
			t.Errorf("%d bytes came of %d", got, len(message))
		}
		rcv.say(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
		if d, _ := next[*amqp.Disposition](pub); d.State != (amqp.Accepted{}) {
			t.Errorf("answered %+v", d)
		}
		idle(t, r)
	}
}

// A receiver that takes nothing is given up for the message, which goes on to the others; and while it takes nothing it holds up no further one.
func TestADeadReceiverOfLargeMessages(t *testing.T) {
	const patience = 5 * time.Second
	r := start(t, func(c *Config) { c.SubscriberWindow = Window{Copies: 1000, Bytes: 16 << 20, Timeout: patience} })[0]
	dead := dialWire(t, r, amqp.RoleReceiver, "films", 3) // frames, and then none
	quick := receiver(t, r, "films", 10)
	reaches(t, r, "films", 2)
	s := sender(t, r, "films", nil)
	body := string(large(8 << 20))
	for i := range 3 {
		began := time.Now()
		got := make(chan *goamqp.Message, 1)
		go func() {
			m, err := quick.Receive(background(t), nil)
			if err == nil {
				err = quick.AcceptMessage(background(t), m)
			}
			if err != nil {
				t.Error(err)
			}
			got <- m
		}()
		if state := send(t, s, body); !is[*goamqp.StateAccepted](state) {
			t.Errorf("answered %T", state)
		}
		if m := <-got; text(m) != body {
			t.Error("another message came")
		}
		if counted := time.Since(began); (i == 0) != (counted >= patience) {
			t.Errorf("message %d took %v: the first alone waits for the dead one", i, counted)
		}
	}
	// It lives, and gets what is sent from now on.
	for range 3 {
		next[*amqp.Transfer](dead)
	}
	dead.say(&amqp.Flow{NextIncomingID: amqp.Some(uint32(3)), IncomingWindow: 1 << 20, OutgoingWindow: 1 << 30})
	if tr, _ := next[*amqp.Transfer](dead); !tr.Aborted {
		t.Errorf("got %+v", tr)
	}
	send(t, s, "small")
	if m := receive(t, quick); text(m) != "small" {
		t.Errorf("the other receiver got %d bytes, want the small message", len(text(m)))
	} else if err := quick.AcceptMessage(background(t), m); err != nil {
		t.Error(err)
	}
	if tr, _ := next[*amqp.Transfer](dead); tr.More {
		t.Errorf("got %+v", tr)
	}
	idle(t, r)
}

// A publisher that stops in the middle of a message is detached, since it holds up all others.
func TestAPublisherThatStopsInTheMiddle(t *testing.T) {
	r := start(t, func(c *Config) {
		c.SubscriberWindow = Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Second}
	})[0]
	rcv := dialWire(t, r, amqp.RoleReceiver, "films", 1<<20)
	reaches(t, r, "films", 1)
	pub := dialWire(t, r, amqp.RoleSender, "films", 1<<20)
	pub.credit()
	pub.most(large(2<<20), 1000)
	if d, _ := next[*amqp.Detach](pub); d.Error == nil || d.Error.Condition != amqp.ErrCondResourceLimitExceeded {
		t.Errorf("got %+v", d)
	}
	for {
		if tr, _ := next[*amqp.Transfer](rcv); tr.Aborted {
			break
		}
	}
	idle(t, r)
}

// A receiver without credit gets it when it gives some, and the publisher is not stopped for as long as little has come.
func TestLargeMessagesWaitForCredit(t *testing.T) {
	r := start(t, plain)[0]
	late := receiver(t, r, "films", -1)
	quick := receiver(t, r, "films", 10)
	reaches(t, r, "films", 2)
	s := sender(t, r, "films", nil)
	body := string(large(3 << 20))
	receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(body)), nil)
	if err != nil {
		t.Fatal(err)
	}
	if m := receive(t, quick); text(m) != body {
		t.Error("another message came")
	}
	if err := late.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	m := receive(t, late)
	if text(m) != body {
		t.Error("another message came")
	}
	if err := late.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
		t.Errorf("answered %T, %v", state, err)
	}
	idle(t, r)
}

// Large messages of another format, to one of many, by a relay and presettled go the same way.
func TestLargeMessagesOfAllKinds(t *testing.T) {
	routers := start(t, distributes(store.Balanced), distributes(store.Balanced))
	body := string(large(2 << 20))
	t.Run("another format", func(t *testing.T) {
		near, far := receiver(t, routers[0], "news", 10), receiver(t, routers[1], "news", 10)
		reaches(t, routers[0], "news", 2)
		s := sender(t, routers[0], "news", nil)
		m := goamqp.NewMessage([]byte(body))
		m.Format = 0x4d594601
		if _, err := s.SendWithReceipt(background(t), m, nil); err != nil {
			t.Fatal(err)
		}
		for _, rcv := range []*goamqp.Receiver{near, far} {
			if m := receive(t, rcv); m.Format != 0x4d594601 || text(m) != body {
				t.Errorf("came as %#x", m.Format)
			}
		}
	})
	t.Run("anycast", func(t *testing.T) {
		var all []*works
		for _, r := range routers {
			all = append(all, work(t, receiver(t, r, "jobs", 2), 0))
		}
		reaches(t, routers[0], "jobs", 2)
		s := sender(t, routers[0], "jobs", nil)
		var receipts []goamqp.SendReceipt
		for range 10 { // more than the near one takes at once
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(body)), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
		}
		allAccepted(t, receipts)
		if a, b := all[0].count(), all[1].count(); a+b != 10 || a == 0 || b == 0 {
			t.Errorf("%d and %d came", a, b)
		}
		x := anycast.At(routers[0].fwd.Table.Find("jobs"))
		eventually(t, "nothing is away", func() bool {
			return x.TestingState().Unsettled == 0
		})
	})
	t.Run("relay, presettled", func(t *testing.T) {
		rcv := receiver(t, routers[1], "films", 10)
		reaches(t, routers[0], "films", 1)
		for _, o := range []*goamqp.SenderOptions{nil, {SettlementMode: goamqp.SenderSettleModeSettled.Ptr()}} {
			s := sender(t, routers[0], "", o)
			sent := make(chan error, 1)
			go func() { sent <- s.Send(background(t), to("films", body), nil) }()
			if m := receive(t, rcv); text(m) != body {
				t.Error("another message came")
			} else if err := rcv.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := <-sent; err != nil {
				t.Error(err)
			}
		}
	})
	idle(t, routers...)
}

// Messages of several publishers to several receivers, each larger than what is held of one, wait for nobody in vain.
func TestLargeMessagesComeInOneOrder(t *testing.T) {
	r := start(t, plain)[0]
	const publishers, each = 4, 3
	body := string(large(3 << 20))
	var wg sync.WaitGroup
	for range 3 {
		rcv := receiver(t, r, "films", 100)
		wg.Go(func() {
			for range publishers * each {
				m, err := rcv.Receive(background(t), nil)
				if err == nil {
					err = rcv.AcceptMessage(background(t), m)
				}
				if err != nil || text(m) != body {
					t.Errorf("a message did not come: %v", err)
					return
				}
			}
		})
	}
	reaches(t, r, "films", 3)
	for range publishers {
		s := sender(t, r, "films", nil)
		wg.Go(func() {
			for range each {
				if err := s.Send(background(t), goamqp.NewMessage([]byte(body)), nil); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	if n := counter(t, r.fwd.Testing().Dropped("time")); n != 0 {
		t.Errorf("%v copies were given up", n)
	}
}

// A subscriber that stops reading its socket blocks its connection's writer. The publisher must go on all the same.
func TestG09FrozenSubscriberOfLargeMessages(t *testing.T) {
	r := start(t, func(c *Config) {
		c.SubscriberWindow = Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Second}
	})[0]
	dialWire(t, r, amqp.RoleReceiver, "films", 1<<20)
	reaches(t, r, "films", 1)
	if state := send(t, sender(t, r, "films", nil), string(make([]byte, 24<<20))); !is[*goamqp.StateAccepted](state) {
		t.Errorf("answered %T", state)
	}
}

// A large reply waits for the requester's credit like a small one, within the temporary queue's byte limit.
func TestTemporaryQueueBuffersLargeMessages(t *testing.T) {
	r := start(t, func(c *Config) { c.SubscriberWindow = Window{Copies: 1000, Bytes: 8 << 20, Timeout: 2 * hangs} })[0]
	rcv, err := session(t, r).NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: -1})
	if err != nil {
		t.Fatal(err)
	}
	s, body := sender(t, r, rcv.Address(), nil), string(large(6<<20))
	for range 2 {
		if state := send(t, s, body); !is[*goamqp.StateAccepted](state) {
			t.Errorf("answered %T", state)
		}
	}
	eventually(t, "the second message is dropped", func() bool { return counter(t, r.fwd.Testing().Dropped("window")) == 1 })
	r.fwd.Testing().ExpireCopies(time.Now().Add(time.Hour))
	if err := rcv.IssueCredit(1); err != nil {
		t.Fatal(err)
	}
	if m := receive(t, rcv); text(m) != body {
		t.Errorf("received %d bytes, want %d", len(text(m)), len(body))
	}
}
