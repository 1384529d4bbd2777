package forward_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// A large stored message reaches the store and direct subscribers intact. The store decides its outcome, and the next
// message waits for that.
func TestLargeMessagesAreStored(t *testing.T) {
	annotated := amqp.Message{DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("x"), Value: "y"}},
		Properties: &amqp.Properties{Subject: "s"}, Data: [][]byte{make([]byte, 3<<20)}}
	without := annotated
	without.DeliveryAnnotations = nil
	for _, x := range []struct {
		name       string
		sent, kept []byte
	}{
		{"inline", Large(delivery.MaxInline), Large(delivery.MaxInline)},
		{"streamed", Large(5 << 20), Large(5 << 20)},
		{"with delivery annotations", annotated.Append(nil), without.Append(nil)},
	} {
		SimulateSubtest(t, x.name, func(t *testing.T) {
			st, kept := ReadingStore()
			r := Start(t, WithStore(st))[0]
			rcv := Receiver(t, r, "films", 10)
			Reaches(t, r, "films", 1)
			pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			pub.Part(pub.SendAllBut(x.sent, 1000), false)
			pub.Write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, Payload("behind")...)
			first := <-kept
			if !bytes.Equal(first.Bytes, x.kept) || first.Err != nil {
				t.Errorf("stored %d bytes, want %d (error %v)", len(first.Bytes), len(x.kept), first.Err)
			}
			if m := Receive(t, rcv); len(m.GetData()) < delivery.MaxInline {
				t.Errorf("received only %d bytes", len(m.GetData()))
			} else if err := rcv.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if n := st.Len(); n != 1 {
				t.Errorf("the store has %d messages before answering the large one, want 1", n)
			}
			first.Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := NextFrame[*amqp.Disposition](pub); d.First != 0 || d.State != (amqp.Accepted{}) {
				t.Errorf("unexpected disposition %+v", d)
			}
			second := <-kept
			if !bytes.Equal(second.Bytes, Payload("behind")) {
				t.Errorf("second message = %q, want behind", second.Bytes)
			}
			second.Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := NextFrame[*amqp.Disposition](pub); d.First != 1 || d.State != (amqp.Accepted{}) {
				t.Errorf("unexpected disposition %+v", d)
			}
			if m := Receive(t, rcv); Text(m) != "behind" {
				t.Errorf("got %q", Text(m))
			}
			AwaitIdle(t, r)
		})
	}
}

// A large message goes to the store as soon as the store has read the previous one. A small message waits for both results.
func TestG03OnlyALargeMessageOverlapsALargeOne(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, kept := ReadingStore()
		r := Start(t, WithStore(st))[0]
		pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.AwaitCredit()
		wantStored := func(want int) {
			t.Helper()
			time.Sleep(time.Second)
			if n := st.Len(); n != want {
				t.Fatalf("the store has got %d messages, want %d", n, want)
			}
		}
		pub.Part(pub.SendAllBut(Large(2<<20), 1000), false)
		first := <-kept
		first.TailRead("first")

		pub.Part(pub.SendAllBut(Large(2<<20), 1000), false)
		wantStored(2)
		second := <-kept
		if first.After != nil || second.After != "first" {
			t.Errorf("the messages follow %v and %v, want nothing and the first", first.After, second.After)
		}
		second.TailRead("second")

		pub.Part(pub.SendAllBut(Large(200<<10), 1000), false)
		second.Receipt.Done(store.Result{Kind: store.Committed})
		wantStored(2)
		first.Receipt.Done(store.Result{Kind: store.Committed})
		wantStored(3)
		(<-kept).Receipt.Done(store.Result{Kind: store.Committed})
		AwaitIdle(t, r)
	})
}

// The client resends from the large message on, or the store may yet get it. Either way it must not have been overtaken.
func TestG03NoMessageFollowsALargeOneThatEndsItsConnection(t *testing.T) {
	for name, result := range map[string]store.Result{
		"unknown": {Kind: store.Unknown},
		"outage":  {Kind: store.Rejected, Err: admitDiskFull.Err},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			st, kept := ReadingStore()
			r := Start(t, WithStore(st))[0]
			pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			pub.Part(pub.SendAllBut(Large(2<<20), 1000), false)
			pub.Write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, Payload("behind")...)
			first := <-kept
			time.Sleep(time.Second)
			first.Receipt.Done(result)
			time.Sleep(time.Minute) // the client does not answer the close
			if n := st.Len(); n != 1 {
				t.Errorf("the store has got %d messages, want only the large one", n)
			}
			AwaitIdle(t, r)
		})
		// The store rejects a large follower that it already has (store.Publish.After), and gets no further one.
		SimulateSubtest(t, name+" with large followers", func(t *testing.T) {
			st, kept := ReadingStore()
			r := Start(t, WithStore(st))[0]
			pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			pub.Part(pub.SendAllBut(Large(2<<20), 1000), false)
			first := <-kept
			first.TailRead("first")
			pub.Part(pub.SendAllBut(Large(2<<20), 1000), false)
			second := <-kept
			if second.After != "first" {
				t.Errorf("the second message follows %v, want the first", second.After)
			}
			pub.SendAllBut(Large(delivery.MaxInline+100<<10), 1000)
			time.Sleep(time.Second)
			first.Receipt.Done(result)
			second.TailRead("second")
			second.Receipt.Done(store.Result{Kind: store.Rejected, Err: admitDiskFull.Err})
			time.Sleep(time.Minute)
			if n := st.Len(); n != 2 {
				t.Errorf("the store has got %d messages, want only the first two", n)
			}
			AwaitIdle(t, r)
		})
	}
}

// If a publisher aborts or disconnects during a large message, the store sees the abort and later messages proceed.
func TestStoreSeesTheAbortOfALargeMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, kept := ReadingStore()
		r := Start(t, WithStore(st))[0]
		for _, leave := range []bool{false, true} {
			pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			pub.SendAllBut(Large(3<<20), 1000)
			Eventually(t, "the store is reading the message", func() bool { return st.Len() > 0 })
			if leave {
				pub.Nc.Close()
			} else {
				pub.Write(&amqp.Transfer{Aborted: true})
			}
			if k := <-kept; !errors.Is(k.Err, endpoint.ErrAborted) {
				t.Errorf("the store read %d bytes, %v, want ErrAborted", len(k.Bytes), k.Err)
			}
			if !leave {
				pub.Write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, Payload("behind")...)
				(<-kept).Receipt.Done(store.Result{Kind: store.Committed})
				if d, _ := NextFrame[*amqp.Disposition](pub); d.First != 1 || d.State != (amqp.Accepted{}) {
					t.Errorf("unexpected disposition %+v", d)
				}
			}
			st.Mu.Lock()
			st.Published = nil
			st.Mu.Unlock()
			AwaitIdle(t, r)
		}
	})
}

// A large message rejected at its first frame gets its outcome after its last, when go-amqp expects it. The link stays
// open.
func TestLargeMessageIsRejectedAfterLastFrame(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
			if p.Tail != nil {
				p.Tail.Close()
			}
			p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		}}
		r := Start(t, WithStore(st))[0]
		s := Sender(t, r, "films", nil)
		for range 10 {
			if state := Send(t, s, string(make([]byte, 3<<20))); !Is[*goamqp.StateRejected](state) {
				t.Errorf("unexpected outcome %T", state)
			}
		}
		st.SetAdmission(store.Admission{})
		if state := Send(t, s, "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("unexpected outcome %T", state)
		}
		AwaitIdle(t, r)
	})
}

// A rejected message that is then aborted gets no outcome and returns its credit.
func TestRejectedLargeMessageIsAborted(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
			if p.Tail != nil {
				p.Tail.Close()
			}
			p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		}}
		r := Start(t, func(c *router.Config) { WithStore(st)(c); c.LinkCredit = 1 })[0]
		pub := DialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleSender, RcvSettleMode: amqp.ReceiverSecond,
			Source: &amqp.Source{}, Target: &amqp.Target{Address: "films"}}, 1<<20)
		for range 3 {
			pub.AwaitCredit()
			pub.SendAllBut(Large(3<<20), 1000)
			pub.Write(&amqp.Transfer{Aborted: true})
		}
		pub.AwaitCredit()
		AwaitIdle(t, r)
	})
}

// A stored message is rejected if the sections before its body exceed delivery.MaxInline.
func TestOversizedHeadIsRejected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, _ := ReadingStore()
		r := Start(t, WithStore(st))[0]
		s := Sender(t, r, "a", nil)
		m := goamqp.NewMessage([]byte("x"))
		m.ApplicationProperties = map[string]any{"k": string(make([]byte, delivery.MaxInline))}
		receipt, err := s.SendWithReceipt(Background(t), m, nil)
		if err != nil {
			t.Fatal(err)
		}
		state, err := receipt.Wait(Background(t))
		if x, ok := state.(*goamqp.StateRejected); !ok || x.Error.Condition != goamqp.ErrCondMessageSizeExceeded {
			t.Errorf("got %T, %v, want amqp:link:message-size-exceeded", state, err)
		}
		AwaitIdle(t, r)
	})
}

// A fakeTail is the streamed remainder of a large delivery from the store.
type fakeTail struct {
	mu     sync.Mutex
	b      []byte
	err    error
	more   func()
	read   int
	closed bool
}

func (x *fakeTail) Read(b []byte) (int, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	n := copy(b, x.b)
	x.b = x.b[n:]
	x.read += n
	if len(x.b) == 0 {
		return n, x.err
	}
	return n, nil
}

// A deliveryTail adapts the tail of a publish for use in a delivery.
type deliveryTail struct{ store.Tail }

func (deliveryTail) Written(int) {}

func (x *fakeTail) Written(int) {}

func (x *fakeTail) OnReadable(f func()) { x.more = f }

func (x *fakeTail) Close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.closed = true
}

func (x *fakeTail) put(b []byte, err error) {
	x.mu.Lock()
	x.b, x.err = append(x.b, b...), err
	x.mu.Unlock()
	x.more()
}

func (x *fakeTail) isClosed() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.closed
}

// largeDelivery splits message into a delivery and its tail, which starts empty.
func largeDelivery(seq uint64, message []byte) (store.Delivery, *fakeTail) {
	x := &fakeTail{}
	const from = 70000
	return store.Delivery{Handle: store.Handle{Seq: seq}, Payload: message[:from], Tail: x, TailSize: uint64(len(message) - from)}, x
}

// A large stored message streams to the client with an updated header, and the client's outcome reaches the store.
func TestLargeStoredMessageIsStreamedAndItsOutcomeReturns(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		_, rcv := DurableReceiver(t, r, 5)
		Eventually(t, "the store has the credit", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.LinkCredit) }) == "5" })
		body := string(Large(5 << 20))
		d, x := largeDelivery(1, Payload(body))
		d.DeliveryCount = 3
		sub.Consumer.Deliver(d)
		rest := Payload(body)[len(d.Payload):]
		x.put(rest[:2<<20], nil)
		sub.Consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: Payload("behind")})
		x.put(rest[2<<20:], io.EOF)
		m := Receive(t, rcv)
		if Text(m) != body || m.Header.DeliveryCount != 3 {
			t.Errorf("got %d bytes with header %+v, want the whole body and delivery-count 3", len(Text(m)), m.Header)
		}
		if m := Receive(t, rcv); Text(m) != "behind" {
			t.Errorf("got %q", Text(m))
		}
		if err := rcv.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store has the outcome",
			func() bool { return sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }) == "[1 amqp.Accepted]" })
		if !x.isClosed() {
			t.Error("the tail was not closed")
		}
		AwaitIdle(t, r)
	})
}

// A drain during a large delivery completes after the whole message has been sent.
func TestDrainCompletesAfterTheLargeDeliveryInProgress(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, sub := DurableStore()
		r := Start(t, WithStore(st))[0]
		w := DialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
		AttachDurable(w, sub, amqp.SenderUnsettled, 0)
		message := Large(3 << 20)
		d, x := largeDelivery(1, message)
		sub.Consumer.Deliver(d)
		_, first := NextFrame[*amqp.Transfer](w)
		w.Write(DurableFlow(true))
		Eventually(t, "the store sees the drain", func() bool { return sub.Get(func() string { return fmt.Sprint(sub.Drain) }) == "true" })
		sub.Consumer.Drained(10)
		x.put(message[len(d.Payload):], io.EOF)
		got := len(first)
		for more := true; more; {
			tr, payload := NextFrame[*amqp.Transfer](w)
			got, more = got+len(payload), tr.More
		}
		if got < len(message) {
			t.Errorf("got %d bytes, want %d", got, len(message))
		}
		for {
			if f, _ := NextFrame[*amqp.Flow](w); f.Handle.Set && f.Drain && f.LinkCredit.Value == 0 && f.DeliveryCount.Value == 10 {
				break
			}
		}
	})
}

// The store gets an outcome however a large delivery ends.
func TestStoreGetsAnOutcomeHoweverALargeDeliveryEnds(t *testing.T) {
	// Not simulated: the kernel's buffers take the 3 MiB that the client does not read.
	for _, x := range []struct {
		name string
		mode amqp.SenderSettleMode
		most uint64
		end  func(w *RawConn, x *fakeTail)
		want string
	}{
		{"tail fails", amqp.SenderUnsettled, 0, func(w *RawConn, x *fakeTail) { x.put([]byte("x"), errors.New("gone")) },
			"[1 amqp.Released]"},
		{"tail fails, pre-settled", amqp.SenderSettled, 0, func(w *RawConn, x *fakeTail) { x.put([]byte("x"), errors.New("gone")) },
			"[1 amqp.Released]"},
		{"complete, pre-settled", amqp.SenderSettled, 0, func(w *RawConn, x *fakeTail) { x.put(make([]byte, 3<<20), io.EOF) },
			"[1 amqp.Accepted]"},
		{"client disconnects", amqp.SenderUnsettled, 0, func(w *RawConn, x *fakeTail) { w.Nc.Close() }, "[1 abandoned]"},
		{"exceeds max-message-size", amqp.SenderUnsettled, 1 << 20, func(w *RawConn, x *fakeTail) {}, "[1 exceeds 1048576]"},
	} {
		t.Run(x.name, func(t *testing.T) {
			st, sub := DurableStore()
			r := Start(t, WithStore(st))[0]
			w := DialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
			AttachDurable(w, sub, x.mode, x.most)
			d, rest := largeDelivery(1, Large(3<<20))
			sub.Consumer.Deliver(d)
			if x.most == 0 {
				NextFrame[*amqp.Transfer](w)
			}
			x.end(w, rest)
			Eventually(t, "the store has an outcome", func() bool {
				return sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }) == x.want ||
					sub.Get(func() string { return sub.Detached }) != ""
			})
			if got := sub.Get(func() string { return fmt.Sprint(sub.Outcomes) }); got != x.want {
				t.Errorf("got %s, want %s", got, x.want)
			}
			AwaitIdle(t, r)
		})
	}
}

// A large message with a non-standard format is stored and delivered unchanged.
func TestLargeMessageInAnotherFormatIsStoredUnchanged(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, kept := ReadingStore()
		r := Start(t, WithStore(st))[0]
		for _, size := range []int{delivery.MaxInline + 1, 4 << 20} {
			message := Large(size)
			pub := DialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.AwaitCredit()
			pub.Write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte{1},
				MessageFormat: amqp.Some(uint32(5)), More: true}, message[:FrameBytes]...)
			for at := FrameBytes; at < len(message); at += FrameBytes {
				pub.Part(message[at:min(at+FrameBytes, len(message))], at+FrameBytes < len(message))
			}
			k := <-kept
			k.Receipt.Done(store.Result{Kind: store.Committed})
			d := store.Delivery{Payload: k.Payload, Tail: deliveryTail{k.Tail}}
			head, tail, format, err := content.StoredHead(nil, &d)
			if got := append(append(head, tail...), k.Bytes[len(k.Payload):]...); err != nil || format != 5 || !bytes.Equal(got, message) {
				t.Errorf("got %d bytes, want %d (format %d, error %v)", len(got), len(message), format, err)
			}
		}
		AwaitIdle(t, r)
	})
}
