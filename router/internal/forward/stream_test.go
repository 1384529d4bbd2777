package forward_test

import (
	"bytes"
	"crypto/sha256"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Local and remote receivers get the start of a large message before the publisher has sent its end. The publisher gets
// its outcome when the message is complete.
func TestLargeMessagesAreStreamed(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain, Plain)
		near, far := DialRaw(t, routers[0], amqp.RoleReceiver, "films", 1<<20), DialRaw(t, routers[1], amqp.RoleReceiver, "films", 1<<20)
		whole := Receiver(t, routers[2], "films", 10)
		Reaches(t, routers[0], "films", 3)
		pub := DialRaw(t, routers[0], amqp.RoleSender, "films", 1<<20)
		pub.AwaitCredit()
		for round := range uint32(3) {
			message := Large(3<<20 + int(round))
			tail := pub.SendAllBut(message, 100)
			got := [2][]byte{}
			for i, w := range []*RawConn{near, far} {
				for len(got[i]) < delivery.MaxInline {
					tr, payload := NextFrame[*amqp.Transfer](w)
					got[i] = append(got[i], payload...)
					if !tr.More {
						t.Fatalf("the delivery ended after %d bytes", len(got[i]))
					}
				}
				// An outcome takes effect only once the message is complete.
				w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, First: round, Last: round, Settled: true, State: amqp.Accepted{}})
			}
			pub.Part(tail, false)
			for i, w := range []*RawConn{near, far} {
				for {
					tr, payload := NextFrame[*amqp.Transfer](w)
					got[i] = append(got[i], payload...)
					if !tr.More {
						break
					}
				}
				if sha256.Sum256(got[i]) != sha256.Sum256(message) {
					t.Errorf("receiver %d got %d bytes that differ from the %d sent", i, len(got[i]), len(message))
				}
			}
			if m := Receive(t, whole); len(m.GetData()) != 3<<20+int(round) {
				t.Errorf("received %d bytes", len(m.GetData()))
			}
			if d, _ := NextFrame[*amqp.Disposition](pub); d.First != round || d.State != (amqp.Accepted{}) {
				t.Errorf("got disposition %+v", d)
			}
		}
		AwaitIdle(t, routers...)
		if n := len(LanesTo(routers[0], "b", wire.LinkStream)); n != 1 {
			t.Errorf("got %d stream links, want 1", n)
		}
	})
}

// If a publisher aborts or disconnects, all copies are aborted, and it gets no outcome.
func TestAbortOfALargeMessageAbortsAllItsCopies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		near, far := DialRaw(t, routers[0], amqp.RoleReceiver, "films", 1<<20), DialRaw(t, routers[1], amqp.RoleReceiver, "films", 1<<20)
		Reaches(t, routers[0], "films", 2)
		for _, leave := range []bool{false, true} {
			pub := DialRaw(t, routers[0], amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			pub.SendAllBut(Large(2<<20), 1000)
			for _, w := range []*RawConn{near, far} {
				NextFrame[*amqp.Transfer](w)
			}
			if leave {
				pub.Nc.Close()
			} else {
				pub.Write(&amqp.Transfer{Aborted: true})
			}
			for _, w := range []*RawConn{near, far} {
				for {
					if tr, _ := NextFrame[*amqp.Transfer](w); tr.Aborted {
						break
					} else if !tr.More {
						t.Fatal("the delivery completed, want aborted")
					}
				}
			}
			AwaitIdle(t, routers...)
			if !leave {
				// The link stays usable, and its credit is returned.
				pub.Write(&amqp.Transfer{DeliveryID: amqp.Some(pub.NextID), DeliveryTag: []byte{9}}, Large(10)...)
				for _, w := range []*RawConn{near, far} {
					tr, _ := NextFrame[*amqp.Transfer](w)
					w.Write(&amqp.Disposition{Role: amqp.RoleReceiver, First: tr.DeliveryID.Value, Last: tr.DeliveryID.Value,
						Settled: true, State: amqp.Accepted{}})
				}
				if d, _ := NextFrame[*amqp.Disposition](pub); d.First != pub.NextID || d.State != (amqp.Accepted{}) {
					t.Errorf("got disposition %+v", d)
				}
			}
		}
	})
}

// A large message that cannot be decoded is rejected.
func TestMalformedLargeMessageIsRejected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.AwaitCredit()
		message := Large(2 << 20)
		message[2] = 0x10
		pub.Part(pub.SendAllBut(message, 1000), false)
		d, _ := NextFrame[*amqp.Disposition](pub)
		if s, ok := d.State.(amqp.Rejected); !ok || s.Error.Condition != amqp.ErrCondDecodeError {
			t.Errorf("got disposition %+v", d)
		}
	})
}

// A withheld large message is routed when it is admitted, even if it is incomplete.
func TestWithheldLargeMessageIsRoutedOnceAdmitted(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		for _, then := range []store.AdmissionKind{store.Direct, store.Durable} {
			st, publishes := ReadingStore()
			st.Admission = store.Admission{Kind: store.Wait}
			r := Start(t, WithStore(st))[0]
			rcv := DialRaw(t, r, amqp.RoleReceiver, "films", 1<<20)
			Reaches(t, r, "films", 1)
			pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			message := Large(2 << 20)
			tail := pub.SendAllBut(message, 1000)
			Eventually(t, "the message is buffered", func() bool { return r.Forwarder.Budget.Used() > 1<<20 })
			st.SetAdmission(store.Admission{Kind: then})
			st.AdmissionChanged()
			pub.Part(tail, false)
			if then == store.Durable {
				k := <-publishes
				if !bytes.Equal(k.Bytes, message) {
					t.Errorf("stored %d bytes of %d", len(k.Bytes), len(message))
				}
				k.Receipt.Done(store.Result{Kind: store.Committed})
			}
			got := 0
			for {
				tr, payload := NextFrame[*amqp.Transfer](rcv)
				if got += len(payload); !tr.More {
					break
				}
			}
			if got != len(message) {
				t.Errorf("received %d bytes of %d", got, len(message))
			}
			rcv.Write(&amqp.Disposition{Role: amqp.RoleReceiver, Settled: true, State: amqp.Accepted{}})
			if d, _ := NextFrame[*amqp.Disposition](pub); d.State != (amqp.Accepted{}) {
				t.Errorf("got disposition %+v", d)
			}
			AwaitIdle(t, r)
		}
	})
}

// A receiver that stops reading loses the message, which continues to the others. It delays the publisher once, and no
// further message while it is stalled.
func TestStalledReceiverDelaysOnlyOneLargeMessage(t *testing.T) {
	SimulateSubtest(t, "the first, if it exceeds the publisher's window", func(t *testing.T) {
		checkStalledReceiverDelaysOnly(t, 0, 16<<20)
	})
	SimulateSubtest(t, "the second, if a borrowed window has room for the first", func(t *testing.T) {
		checkStalledReceiverDelaysOnly(t, 1, 96<<20)
	})
}

// checkStalledReceiverDelaysOnly sends messages of 8 MiB to a router with that many bytes of memory, of which it lends an eighth.
func checkStalledReceiverDelaysOnly(t *testing.T, delayedMessage int, memory int64) {
	const timeout = 5 * time.Second
	r := Start(t, func(c *router.Config) {
		c.Memory = memory
		c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: timeout}
	})[0]
	stalled := DialRaw(t, r, amqp.RoleReceiver, "films", 3) // a session window of three frames
	quick := Receiver(t, r, "films", 10)
	Reaches(t, r, "films", 2)
	publishing := Session(t, r)
	attach := func(address string) *goamqp.Sender {
		s, err := publishing.NewSender(Background(t), address, nil)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	// The session borrows first. Otherwise the stalled receiver could close its window before that is renewed.
	Send(t, attach("elsewhere"), string(Large(900<<10)))
	time.Sleep(time.Millisecond)
	s := attach("films")
	body := string(Large(8 << 20))
	for i := range 4 {
		began := time.Now()
		got := make(chan *goamqp.Message, 1)
		go func() {
			m, err := quick.Receive(Background(t), nil)
			if err == nil {
				err = quick.AcceptMessage(Background(t), m)
			}
			if err != nil {
				t.Error(err)
			}
			got <- m
		}()
		if state := Send(t, s, body); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, want accepted", state)
		}
		if m := <-got; Text(m) != body {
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
	AwaitIdle(t, r) // although the receiver is still stalled
	// The receiver recovers, and gets new messages.
	for range 3 {
		NextFrame[*amqp.Transfer](stalled)
	}
	stalled.Write(&amqp.Flow{NextIncomingID: amqp.Some(uint32(3)), IncomingWindow: 1 << 20, OutgoingWindow: 1 << 30})
	if tr, _ := NextFrame[*amqp.Transfer](stalled); !tr.Aborted {
		t.Errorf("got %+v", tr)
	}
	Send(t, s, "small")
	if m := Receive(t, quick); Text(m) != "small" {
		t.Errorf("the other receiver got %d bytes, want the small message", len(Text(m)))
	} else if err := quick.AcceptMessage(Background(t), m); err != nil {
		t.Error(err)
	}
	if tr, _ := NextFrame[*amqp.Transfer](stalled); tr.More {
		t.Errorf("got %+v", tr)
	}
	AwaitIdle(t, r)
}

// A publisher that stalls in the middle of a message is detached, because it blocks its receivers.
func TestStalledPublisherIsDetached(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Second}
		})[0]
		rcv := DialRaw(t, r, amqp.RoleReceiver, "films", 1<<20)
		Reaches(t, r, "films", 1)
		pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.AwaitCredit()
		pub.SendAllBut(Large(2<<20), 1000)
		if d, _ := NextFrame[*amqp.Detach](pub); d.Error == nil || d.Error.Condition != amqp.ErrCondResourceLimitExceeded {
			t.Errorf("got %+v", d)
		}
		for {
			if tr, _ := NextFrame[*amqp.Transfer](rcv); tr.Aborted {
				break
			}
		}
		AwaitIdle(t, r)
	})
}

// A receiver without credit gets the message once it grants some. The publisher is not blocked while the message fits
// into the buffer.
func TestLargeMessagesWaitForCredit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		late := Receiver(t, r, "films", -1)
		quick := Receiver(t, r, "films", 10)
		Reaches(t, r, "films", 2)
		s := Sender(t, r, "films", nil)
		body := string(Large(3 << 20))
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(body)), nil)
		if err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, quick); Text(m) != body {
			t.Error("received a different message")
		}
		if err := late.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		m := Receive(t, late)
		if Text(m) != body {
			t.Error("received a different message")
		}
		if err := late.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, %v, want accepted", state, err)
		}
		AwaitIdle(t, r)
	})
}

// Streaming also works for other message formats, anycast, relays and presettled messages.
func TestLargeMessagesArriveInOtherFormatsByAnycastAndByRelay(t *testing.T) {
	routers := Start(t, WithJobs(store.Balanced), WithJobs(store.Balanced))
	body := string(Large(2 << 20))
	t.Run("another format", func(t *testing.T) {
		near, far := Receiver(t, routers[0], "news", 10), Receiver(t, routers[1], "news", 10)
		Reaches(t, routers[0], "news", 2)
		s := Sender(t, routers[0], "news", nil)
		m := goamqp.NewMessage([]byte(body))
		m.Format = 0x4d594601
		if _, err := s.SendWithReceipt(Background(t), m, nil); err != nil {
			t.Fatal(err)
		}
		for _, rcv := range []*goamqp.Receiver{near, far} {
			if m := Receive(t, rcv); m.Format != 0x4d594601 || Text(m) != body {
				t.Errorf("got format %#x or a different body", m.Format)
			}
		}
	})
	t.Run("anycast", func(t *testing.T) {
		var all []*JobWorker
		for _, r := range routers {
			all = append(all, StartWorker(t, Receiver(t, r, "jobs", 2), 0))
		}
		Reaches(t, routers[0], "jobs", 2)
		s := Sender(t, routers[0], "jobs", nil)
		var receipts []goamqp.SendReceipt
		for range 10 { // more than the local consumer's credit
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(body)), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
		}
		WantAllAccepted(t, receipts)
		if a, b := all[0].Count(), all[1].Count(); a+b != 10 || a == 0 || b == 0 {
			t.Errorf("the consumers got %d and %d messages", a, b)
		}
		x := anycast.At(routers[0].Forwarder.Table.Find("jobs"))
		Eventually(t, "no delivery is unsettled", func() bool {
			return x.TestingState().Unsettled == 0
		})
	})
	t.Run("relay, presettled", func(t *testing.T) {
		rcv := Receiver(t, routers[1], "films", 10)
		Reaches(t, routers[0], "films", 1)
		for _, o := range []*goamqp.SenderOptions{nil, {SettlementMode: goamqp.SenderSettleModeSettled.Ptr()}} {
			s := Sender(t, routers[0], "", o)
			sent := make(chan error, 1)
			go func() { sent <- s.Send(Background(t), AddressedTo("films", body), nil) }()
			if m := Receive(t, rcv); Text(m) != body {
				t.Error("received a different message")
			} else if err := rcv.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := <-sent; err != nil {
				t.Error(err)
			}
		}
	})
	AwaitIdle(t, routers...)
}

// Several publishers stream messages that exceed the buffer to several receivers, without deadlock or timeouts.
func TestConcurrentLargeMessagesDoNotDeadlock(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		const publishers, each = 4, 3
		body := string(Large(3 << 20))
		var wg sync.WaitGroup
		for range 3 {
			rcv := Receiver(t, r, "films", 100)
			wg.Go(func() {
				for range publishers * each {
					m, err := rcv.Receive(Background(t), nil)
					if err == nil {
						err = rcv.AcceptMessage(Background(t), m)
					}
					if err != nil || Text(m) != body {
						t.Errorf("missing or wrong message: %v", err)
						return
					}
				}
			})
		}
		Reaches(t, r, "films", 3)
		for range publishers {
			s := Sender(t, r, "films", nil)
			wg.Go(func() {
				for range each {
					if err := s.Send(Background(t), goamqp.NewMessage([]byte(body)), nil); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		wg.Wait()
		if n := Metric(t, r, "dropped_total", "time"); n != 0 {
			t.Errorf("%v copies were dropped", n)
		}
	})
}

// A subscriber that stops reading its socket blocks its connection's writer. The publisher must go on all the same.
func TestG09FrozenSubscriberDoesNotBlockALargePublish(t *testing.T) {
	testenv.Slow(t)
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 16 << 20, Timeout: time.Second}
		})[0]
		DialRaw(t, r, amqp.RoleReceiver, "films", 1<<20)
		Reaches(t, r, "films", 1)
		if state := Send(t, Sender(t, r, "films", nil), string(make([]byte, 24<<20))); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("got %T, want accepted", state)
		}
	})
}

// A large reply waits for the requester's credit like a small one, within the temporary queue's byte limit.
func TestTemporaryQueueBuffersLargeMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			withReadAhead(c)
		})[0]
		rcv, err := Session(t, r).NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: -1})
		if err != nil {
			t.Fatal(err)
		}
		s, body := Sender(t, r, rcv.Address(), nil), string(Large(3<<20))
		for range 9 {
			if state := Send(t, s, body); !Is[*goamqp.StateAccepted](state) {
				t.Errorf("got %T, want accepted", state)
			}
		}
		if state := Send(t, s, body); !Is[*goamqp.StateRejected](state) {
			t.Errorf("the tenth message: got %T, want rejected", state)
		}
		r.Forwarder.Tick(time.Now().Add(time.Hour))
		if err := rcv.IssueCredit(1); err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, rcv); Text(m) != body {
			t.Errorf("received %d bytes, want %d", len(Text(m)), len(body))
		}
	})
}

// A temporary queue does not keep a stream for a second delivery, so it must count one that its consumer gives back.
func TestTemporaryQueueCountsTheStreamsThatItLoses(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		rcv, err := Session(t, r).NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: -1})
		if err != nil {
			t.Fatal(err)
		}
		if err := rcv.IssueCredit(3); err != nil {
			t.Fatal(err)
		}
		s := Sender(t, r, rcv.Address(), nil)
		for range 3 {
			if state := Send(t, s, string(Large(3<<20))); !Is[*goamqp.StateAccepted](state) {
				t.Fatalf("got %T, want accepted", state)
			}
		}

		// The consumer accepts one, releases one, and leaves one unsettled.
		if err := rcv.AcceptMessage(Background(t), Receive(t, rcv)); err != nil {
			t.Fatal(err)
		}
		if err := rcv.ReleaseMessage(Background(t), Receive(t, rcv)); err != nil {
			t.Fatal(err)
		}
		Receive(t, rcv)
		if err := rcv.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "two messages are counted", func() bool { return Metric(t, r, "dropped_total", "window") == 2 })
	})
}

func TestTemporaryQueueCountsAnUndeliverableMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		rcv, err := Session(t, r).NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true})
		if err != nil {
			t.Fatal(err)
		}
		Send(t, Sender(t, r, rcv.Address(), nil), "reply")
		if err := rcv.ModifyMessage(Background(t), Receive(t, rcv), &goamqp.ModifyMessageOptions{UndeliverableHere: true}); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the message is counted", func() bool { return Metric(t, r, "dropped_total", "failures") == 1 })
	})
}
