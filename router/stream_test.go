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
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// rawConn is a client connection with one session, which the test drives frame by frame. Any error fails the test.
type rawConn struct {
	t      *testing.T
	nc     net.Conn
	frames *endpointtest.FrameConn
	id     uint32 // of the next delivery
}

func newRawConn(t *testing.T, nc net.Conn) *rawConn {
	return &rawConn{t: t, nc: nc, frames: endpointtest.NewFrameConn(nc, testTimeout)}
}

func (w *rawConn) check(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

// dialRaw connects, begins a session with the given incoming window, and attaches a link with handle 0.
func dialRaw(t *testing.T, r *Router, role amqp.Role, address string, window uint32) *rawConn {
	t.Helper()
	return dialRawSource(t, r, role, &amqp.Source{Address: address}, window)
}

func dialRawSource(t *testing.T, r *Router, role amqp.Role, source *amqp.Source, window uint32) *rawConn {
	t.Helper()
	return dialRawAttach(t, r, &amqp.Attach{Role: role, Source: source, Target: &amqp.Target{Address: source.Address}}, window)
}

func dialRawAttach(t *testing.T, r *Router, a *amqp.Attach, window uint32) *rawConn {
	t.Helper()
	return dialRawContainer(t, r, func(address net.Addr) string { return fmt.Sprint("wire", address) }, a, window)
}

// dialRawContainer is like dialRawAttach, with a container-id derived from the client's local address.
func dialRawContainer(t *testing.T, r *Router, container func(net.Addr) string, a *amqp.Attach, window uint32) *rawConn {
	t.Helper()
	nc, err := dialPort(t, r.cfg.Clients)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { nc.Close() })
	w := newRawConn(t, nc)
	a.Name = "wire"
	a.SndSettleMode = amqp.SenderMixed
	w.check(w.frames.OpenLink(container(nc.LocalAddr()), window, *a))
	if a.Role == amqp.RoleReceiver {
		w.check(w.frames.Grant(endpointtest.Grant{Window: window, Credit: 10}))
	}
	return w
}

func (w *rawConn) write(p amqp.Performative, payload ...byte) {
	w.t.Helper()
	w.check(w.frames.Write(p, payload))
}

// next returns the next frame of type T and its payload, skipping all others.
func next[T amqp.Performative](w *rawConn) (T, []byte) {
	w.t.Helper()
	frame, payload, err := endpointtest.Next[T](w.frames)
	w.check(err)
	return frame, payload
}

// awaitCredit waits for a flow that grants credit.
func (w *rawConn) awaitCredit() {
	w.t.Helper()
	_, err := w.frames.AwaitCredit()
	w.check(err)
}

// begin sends the first frame of a delivery; part sends the others.
func (w *rawConn) begin(payload []byte) {
	w.write(&amqp.Transfer{DeliveryID: amqp.Some(w.id), DeliveryTag: []byte{byte(w.id)}, MessageFormat: amqp.Some(uint32(0)),
		More: true}, payload...)
	w.id++
}

func (w *rawConn) part(payload []byte, more bool) { w.write(&amqp.Transfer{More: more}, payload...) }

// large returns an encoded message with a body of size bytes.
func large(size int) []byte {
	body := make([]byte, size)
	for i := range body {
		body[i] = byte(i >> 8 * 31)
	}
	m := amqp.Message{Data: [][]byte{body}}
	return m.Append(nil)
}

const frameBytes = 32 << 10

// sendAllBut starts a delivery and sends message up to its last remaining bytes or fewer, which it returns.
func (w *rawConn) sendAllBut(message []byte, remaining int) (tail []byte) {
	w.begin(message[:frameBytes])
	for message = message[frameBytes:]; len(message) > remaining; message = message[min(frameBytes, len(message)):] {
		w.part(message[:min(frameBytes, len(message))], true)
	}
	return message
}

// awaitIdle waits until the routers have released all large payloads.
func awaitIdle(t *testing.T, routers ...*Router) {
	t.Helper()
	for _, r := range routers {
		eventually(t, "no large message is left at "+r.cfg.Node, func() bool {
			return r.fwd.Budget.Used() < 1<<20
		})
	}
}

// Local and remote receivers get the start of a large message before the publisher has sent its end. The publisher gets
// its outcome when the message is complete.
func TestLargeMessagesAreStreamed(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain, plain)
		near, far := dialRaw(t, routers[0], amqp.RoleReceiver, "films", 1<<20), dialRaw(t, routers[1], amqp.RoleReceiver, "films", 1<<20)
		whole := receiver(t, routers[2], "films", 10)
		reaches(t, routers[0], "films", 3)
		pub := dialRaw(t, routers[0], amqp.RoleSender, "films", 1<<20)
		pub.awaitCredit()
		for round := range uint32(3) {
			message := large(3<<20 + int(round))
			tail := pub.sendAllBut(message, 100)
			got := [2][]byte{}
			for i, w := range []*rawConn{near, far} {
				for len(got[i]) < delivery.MaxInline {
					tr, payload := next[*amqp.Transfer](w)
					got[i] = append(got[i], payload...)
					if !tr.More {
						t.Fatalf("the delivery ended after %d bytes", len(got[i]))
					}
				}
				// An outcome takes effect only once the message is complete.
				w.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: round, Last: round, Settled: true, State: amqp.Accepted{}})
			}
			pub.part(tail, false)
			for i, w := range []*rawConn{near, far} {
				for {
					tr, payload := next[*amqp.Transfer](w)
					got[i] = append(got[i], payload...)
					if !tr.More {
						break
					}
				}
				if sha256.Sum256(got[i]) != sha256.Sum256(message) {
					t.Errorf("receiver %d got %d bytes that differ from the %d sent", i, len(got[i]), len(message))
				}
			}
			if m := receive(t, whole); len(m.GetData()) != 3<<20+int(round) {
				t.Errorf("received %d bytes", len(m.GetData()))
			}
			if d, _ := next[*amqp.Disposition](pub); d.First != round || d.State != (amqp.Accepted{}) {
				t.Errorf("got disposition %+v", d)
			}
		}
		awaitIdle(t, routers...)
		if n := len(lanesTo(routers[0], "b", wire.LinkStream)); n != 1 {
			t.Errorf("got %d stream links, want 1", n)
		}
	})
}

// If a publisher aborts or disconnects, all copies are aborted, and it gets no outcome.
func TestAbortOfALargeMessageAbortsAllItsCopies(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain)
		near, far := dialRaw(t, routers[0], amqp.RoleReceiver, "films", 1<<20), dialRaw(t, routers[1], amqp.RoleReceiver, "films", 1<<20)
		reaches(t, routers[0], "films", 2)
		for _, leave := range []bool{false, true} {
			pub := dialRaw(t, routers[0], amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			pub.sendAllBut(large(2<<20), 1000)
			for _, w := range []*rawConn{near, far} {
				next[*amqp.Transfer](w)
			}
			if leave {
				pub.nc.Close()
			} else {
				pub.write(&amqp.Transfer{Aborted: true})
			}
			for _, w := range []*rawConn{near, far} {
				for {
					if tr, _ := next[*amqp.Transfer](w); tr.Aborted {
						break
					} else if !tr.More {
						t.Fatal("the delivery completed, want aborted")
					}
				}
			}
			awaitIdle(t, routers...)
			if !leave {
				// The link stays usable, and its credit is returned.
				pub.write(&amqp.Transfer{DeliveryID: amqp.Some(pub.id), DeliveryTag: []byte{9}}, large(10)...)
				for _, w := range []*rawConn{near, far} {
					tr, _ := next[*amqp.Transfer](w)
					w.write(&amqp.Disposition{Role: amqp.RoleReceiver, First: tr.DeliveryID.Value, Last: tr.DeliveryID.Value,
						Settled: true, State: amqp.Accepted{}})
				}
				if d, _ := next[*amqp.Disposition](pub); d.First != pub.id || d.State != (amqp.Accepted{}) {
					t.Errorf("got disposition %+v", d)
				}
			}
		}
	})
}

// A large message that cannot be decoded is rejected.
func TestMalformedLargeMessageIsRejected(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.awaitCredit()
		message := large(2 << 20)
		message[2] = 0x10
		pub.part(pub.sendAllBut(message, 1000), false)
		d, _ := next[*amqp.Disposition](pub)
		if s, ok := d.State.(amqp.Rejected); !ok || s.Error.Condition != amqp.ErrCondDecodeError {
			t.Errorf("got disposition %+v", d)
		}
	})
}

// A withheld large message is routed when it is admitted, even if it is incomplete.
func TestWithheldLargeMessageIsRoutedOnceAdmitted(t *testing.T) {
	simulate(t, func(t *testing.T) {
		for _, then := range []store.AdmissionKind{store.Direct, store.Durable} {
			st, publishes := readingStore()
			st.admission = store.Admission{Kind: store.Wait}
			r := start(t, withStore(st))[0]
			rcv := dialRaw(t, r, amqp.RoleReceiver, "films", 1<<20)
			reaches(t, r, "films", 1)
			pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			message := large(2 << 20)
			tail := pub.sendAllBut(message, 1000)
			eventually(t, "the message is buffered", func() bool { return r.fwd.Budget.Used() > 1<<20 })
			st.admit(store.Admission{Kind: then})
			st.admissionChanged()
			pub.part(tail, false)
			if then == store.Durable {
				k := <-publishes
				if !bytes.Equal(k.bytes, message) {
					t.Errorf("stored %d bytes of %d", len(k.bytes), len(message))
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
				t.Errorf("received %d bytes of %d", got, len(message))
			}
			rcv.write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
			if d, _ := next[*amqp.Disposition](pub); d.State != (amqp.Accepted{}) {
				t.Errorf("got disposition %+v", d)
			}
			awaitIdle(t, r)
		}
	})
}

// A receiver that stops reading loses the message, which continues to the others. It delays the publisher once, and no
// further message while it is stalled.
func TestStalledReceiverDelaysOnlyOneLargeMessage(t *testing.T) {
	simulateSubtest(t, "the first, if it exceeds the publisher's window", func(t *testing.T) {
		checkStalledReceiverDelaysOnly(t, 0, 16<<20)
	})
	simulateSubtest(t, "the second, if a borrowed window has room for the first", func(t *testing.T) {
		checkStalledReceiverDelaysOnly(t, 1, 96<<20)
	})
}

// checkStalledReceiverDelaysOnly sends messages of 8 MiB to a router with that many bytes of memory, of which it lends an eighth.
func checkStalledReceiverDelaysOnly(t *testing.T, delayedMessage int, memory int64) {
	const timeout = 5 * time.Second
	r := start(t, func(c *Config) {
		c.Memory = memory
		c.SubscriberWindow = Window{Copies: 1000, Bytes: 16 << 20, Timeout: timeout}
	})[0]
	stalled := dialRaw(t, r, amqp.RoleReceiver, "films", 3) // a session window of three frames
	quick := receiver(t, r, "films", 10)
	reaches(t, r, "films", 2)
	publishing := session(t, r)
	attach := func(address string) *goamqp.Sender {
		s, err := publishing.NewSender(background(t), address, nil)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	// The session borrows first. Otherwise the stalled receiver could close its window before that is renewed.
	send(t, attach("elsewhere"), string(large(900<<10)))
	time.Sleep(time.Millisecond)
	s := attach("films")
	body := string(large(8 << 20))
	for i := range 4 {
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
			t.Errorf("got %T, want accepted", state)
		}
		if m := <-got; text(m) != body {
			t.Error("received a different message")
		}
		var want time.Duration
		if i == delayedMessage {
			want = timeout
		}
		if elapsed := time.Since(began); elapsed < want || elapsed > want+time.Second {
			t.Errorf("message %d took %v, want %v", i, elapsed, want)
		}
	}
	awaitIdle(t, r) // although the receiver is still stalled
	// The receiver recovers, and gets new messages.
	for range 3 {
		next[*amqp.Transfer](stalled)
	}
	stalled.write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(3)), IncomingWindow: 1 << 20, OutgoingWindow: 1 << 30})
	if tr, _ := next[*amqp.Transfer](stalled); !tr.Aborted {
		t.Errorf("got %+v", tr)
	}
	send(t, s, "small")
	if m := receive(t, quick); text(m) != "small" {
		t.Errorf("the other receiver got %d bytes, want the small message", len(text(m)))
	} else if err := quick.AcceptMessage(background(t), m); err != nil {
		t.Error(err)
	}
	if tr, _ := next[*amqp.Transfer](stalled); tr.More {
		t.Errorf("got %+v", tr)
	}
	awaitIdle(t, r)
}

// A publisher that stalls in the middle of a message is detached, because it blocks its receivers.
func TestStalledPublisherIsDetached(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) {
			c.SubscriberWindow = Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Second}
		})[0]
		rcv := dialRaw(t, r, amqp.RoleReceiver, "films", 1<<20)
		reaches(t, r, "films", 1)
		pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.awaitCredit()
		pub.sendAllBut(large(2<<20), 1000)
		if d, _ := next[*amqp.Detach](pub); d.Error == nil || d.Error.Condition != amqp.ErrCondResourceLimitExceeded {
			t.Errorf("got %+v", d)
		}
		for {
			if tr, _ := next[*amqp.Transfer](rcv); tr.Aborted {
				break
			}
		}
		awaitIdle(t, r)
	})
}

// A receiver without credit gets the message once it grants some. The publisher is not blocked while the message fits
// into the buffer.
func TestLargeMessagesWaitForCredit(t *testing.T) {
	simulate(t, func(t *testing.T) {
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
			t.Error("received a different message")
		}
		if err := late.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		m := receive(t, late)
		if text(m) != body {
			t.Error("received a different message")
		}
		if err := late.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, %v, want accepted", state, err)
		}
		awaitIdle(t, r)
	})
}

// Streaming also works for other message formats, anycast, relays and presettled messages.
func TestLargeMessagesArriveInOtherFormatsByAnycastAndByRelay(t *testing.T) {
	routers := start(t, withJobs(store.Balanced), withJobs(store.Balanced))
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
				t.Errorf("got format %#x or a different body", m.Format)
			}
		}
	})
	t.Run("anycast", func(t *testing.T) {
		var all []*jobWorker
		for _, r := range routers {
			all = append(all, startWorker(t, receiver(t, r, "jobs", 2), 0))
		}
		reaches(t, routers[0], "jobs", 2)
		s := sender(t, routers[0], "jobs", nil)
		var receipts []goamqp.SendReceipt
		for range 10 { // more than the local consumer's credit
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(body)), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
		}
		wantAllAccepted(t, receipts)
		if a, b := all[0].count(), all[1].count(); a+b != 10 || a == 0 || b == 0 {
			t.Errorf("the consumers got %d and %d messages", a, b)
		}
		x := anycast.At(routers[0].fwd.Table.Find("jobs"))
		eventually(t, "no delivery is unsettled", func() bool {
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
				t.Error("received a different message")
			} else if err := rcv.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := <-sent; err != nil {
				t.Error(err)
			}
		}
	})
	awaitIdle(t, routers...)
}

// Several publishers stream messages that exceed the buffer to several receivers, without deadlock or timeouts.
func TestConcurrentLargeMessagesDoNotDeadlock(t *testing.T) {
	simulate(t, func(t *testing.T) {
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
						t.Errorf("missing or wrong message: %v", err)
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
		if n := metric(t, r, "dropped_total", "time"); n != 0 {
			t.Errorf("%v copies were dropped", n)
		}
	})
}

// A subscriber that stops reading its socket blocks its connection's writer. The publisher must go on all the same.
func TestG09FrozenSubscriberDoesNotBlockALargePublish(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) {
			c.SubscriberWindow = Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Second}
		})[0]
		dialRaw(t, r, amqp.RoleReceiver, "films", 1<<20)
		reaches(t, r, "films", 1)
		if state := send(t, sender(t, r, "films", nil), string(make([]byte, 24<<20))); !is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, want accepted", state)
		}
	})
}

// A large reply waits for the requester's credit like a small one, within the temporary queue's byte limit.
func TestTemporaryQueueBuffersLargeMessages(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) {
			withReadAhead(c)
		})[0]
		rcv, err := session(t, r).NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: -1})
		if err != nil {
			t.Fatal(err)
		}
		s, body := sender(t, r, rcv.Address(), nil), string(large(3<<20))
		for range 10 {
			if state := send(t, s, body); !is[*goamqp.StateAccepted](state) {
				t.Errorf("got %T, want accepted", state)
			}
		}
		eventually(t, "the tenth message is dropped", func() bool { return metric(t, r, "dropped_total", "window") == 1 })
		r.fwd.Tick(time.Now().Add(time.Hour))
		if err := rcv.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		if m := receive(t, rcv); text(m) != body {
			t.Errorf("received %d bytes, want %d", len(text(m)), len(body))
		}
	})
}

// A temporary queue does not keep a stream for a second delivery, so it must count one that its consumer gives back.
func TestTemporaryQueueCountsTheStreamsThatItLoses(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		rcv, err := session(t, r).NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: -1})
		if err != nil {
			t.Fatal(err)
		}
		if err := rcv.IssueCredit(3); err != nil {
			t.Fatal(err)
		}
		s := sender(t, r, rcv.Address(), nil)
		for range 3 {
			if state := send(t, s, string(large(3<<20))); !is[*goamqp.StateAccepted](state) {
				t.Fatalf("got %T, want accepted", state)
			}
		}

		// The consumer accepts one, releases one, and leaves one unsettled.
		if err := rcv.AcceptMessage(background(t), receive(t, rcv)); err != nil {
			t.Fatal(err)
		}
		if err := rcv.ReleaseMessage(background(t), receive(t, rcv)); err != nil {
			t.Fatal(err)
		}
		receive(t, rcv)
		if err := rcv.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		eventually(t, "two messages are counted", func() bool { return metric(t, r, "dropped_total", "window") == 2 })
	})
}

func TestTemporaryQueueCountsAnUndeliverableMessage(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		rcv, err := session(t, r).NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true})
		if err != nil {
			t.Fatal(err)
		}
		send(t, sender(t, r, rcv.Address(), nil), "reply")
		if err := rcv.ModifyMessage(background(t), receive(t, rcv), &goamqp.ModifyMessageOptions{UndeliverableHere: true}); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the message is counted", func() bool { return metric(t, r, "dropped_total", "failures") == 1 })
	})
}
