package router

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// A storedPublish is a publish whose tail the store has read to the end or to an error.
type storedPublish struct {
	store.Publish
	bytes []byte
	err   error
}

// readingStore returns a store that reads every message in full and leaves the result to the test.
func readingStore() (*fakeStore, chan storedPublish) {
	kept := make(chan storedPublish, 100)
	return &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
		if p.Tail == nil {
			kept <- storedPublish{p, p.Payload, nil}
			return
		}
		more := make(chan struct{}, 1)
		p.Tail.OnReadable(func() {
			select {
			case more <- struct{}{}:
			default:
			}
		})
		go func() {
			all, b := p.Payload, make([]byte, 100000)
			for {
				n, err := p.Tail.Read(b)
				all = append(all, b[:n]...)
				if err != nil {
					p.Tail.Close()
					if err == io.EOF {
						err = nil
					}
					kept <- storedPublish{p, all, err}
					return
				}
				if n == 0 {
					<-more
				}
			}
		}()
	}}, kept
}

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
		{"inline", large(delivery.MaxInline), large(delivery.MaxInline)},
		{"streamed", large(5 << 20), large(5 << 20)},
		{"with delivery annotations", annotated.Append(nil), without.Append(nil)},
	} {
		simulateSubtest(t, x.name, func(t *testing.T) {
			st, kept := readingStore()
			r := start(t, withStore(st))[0]
			rcv := receiver(t, r, "films", 10)
			reaches(t, r, "films", 1)
			pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			pub.part(pub.sendAllBut(x.sent, 1000), false)
			pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, payload("behind")...)
			first := <-kept
			if !bytes.Equal(first.bytes, x.kept) || first.err != nil {
				t.Errorf("stored %d bytes, want %d (error %v)", len(first.bytes), len(x.kept), first.err)
			}
			if m := receive(t, rcv); len(m.GetData()) < delivery.MaxInline {
				t.Errorf("received only %d bytes", len(m.GetData()))
			} else if err := rcv.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			if n := st.len(); n != 1 {
				t.Errorf("the store has %d messages before answering the large one, want 1", n)
			}
			first.Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := next[*amqp.Disposition](pub); d.First != 0 || d.State != (amqp.Accepted{}) {
				t.Errorf("unexpected disposition %+v", d)
			}
			second := <-kept
			if !bytes.Equal(second.bytes, payload("behind")) {
				t.Errorf("second message = %q, want behind", second.bytes)
			}
			second.Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := next[*amqp.Disposition](pub); d.First != 1 || d.State != (amqp.Accepted{}) {
				t.Errorf("unexpected disposition %+v", d)
			}
			if m := receive(t, rcv); text(m) != "behind" {
				t.Errorf("got %q", text(m))
			}
			awaitIdle(t, r)
		})
	}
}

// The client resends from the large message on, or the store may yet get it. Either way it must not have been overtaken.
func TestG03NoMessageFollowsALargeOneThatEndsItsConnection(t *testing.T) {
	for name, result := range map[string]store.Result{
		"unknown": {Kind: store.Unknown},
		"outage":  {Kind: store.Rejected, Err: admitDiskFull.Err},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			st, kept := readingStore()
			r := start(t, withStore(st))[0]
			pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			pub.part(pub.sendAllBut(large(2<<20), 1000), false)
			pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, payload("behind")...)
			first := <-kept
			time.Sleep(time.Second)
			first.Receipt.Done(result)
			time.Sleep(time.Minute) // the client does not answer the close
			if n := st.len(); n != 1 {
				t.Errorf("the store has got %d messages, want only the large one", n)
			}
			awaitIdle(t, r)
		})
	}
}

// If a publisher aborts or disconnects during a large message, the store sees the abort and later messages proceed.
func TestStoreSeesTheAbortOfALargeMessage(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, kept := readingStore()
		r := start(t, withStore(st))[0]
		for _, leave := range []bool{false, true} {
			pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			pub.sendAllBut(large(3<<20), 1000)
			eventually(t, "the store is reading the message", func() bool { return st.len() > 0 })
			if leave {
				pub.nc.Close()
			} else {
				pub.write(&amqp.Transfer{Aborted: true})
			}
			if k := <-kept; !errors.Is(k.err, endpoint.ErrAborted) {
				t.Errorf("the store read %d bytes, %v, want ErrAborted", len(k.bytes), k.err)
			}
			if !leave {
				pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, payload("behind")...)
				(<-kept).Receipt.Done(store.Result{Kind: store.Committed})
				if d, _ := next[*amqp.Disposition](pub); d.First != 1 || d.State != (amqp.Accepted{}) {
					t.Errorf("unexpected disposition %+v", d)
				}
			}
			st.mu.Lock()
			st.published = nil
			st.mu.Unlock()
			awaitIdle(t, r)
		}
	})
}

// A large message rejected at its first frame gets its outcome after its last, when go-amqp expects it. The link stays
// open.
func TestLargeMessageIsRejectedAfterLastFrame(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
			if p.Tail != nil {
				p.Tail.Close()
			}
			p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		}}
		r := start(t, withStore(st))[0]
		s := sender(t, r, "films", nil)
		for range 10 {
			if state := send(t, s, string(make([]byte, 3<<20))); !is[*goamqp.StateRejected](state) {
				t.Errorf("unexpected outcome %T", state)
			}
		}
		st.admit(store.Admission{})
		if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("unexpected outcome %T", state)
		}
		awaitIdle(t, r)
	})
}

// A rejected message that is then aborted gets no outcome and returns its credit.
func TestRejectedLargeMessageIsAborted(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
			if p.Tail != nil {
				p.Tail.Close()
			}
			p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		}}
		r := start(t, func(c *Config) { withStore(st)(c); c.LinkCredit = 1 })[0]
		pub := dialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleSender, RcvSettleMode: amqp.ReceiverSecond,
			Source: &amqp.Source{}, Target: &amqp.Target{Address: "films"}}, 1<<20)
		for range 3 {
			pub.awaitCredit()
			pub.sendAllBut(large(3<<20), 1000)
			pub.write(&amqp.Transfer{Aborted: true})
		}
		pub.awaitCredit()
		awaitIdle(t, r)
	})
}

// A stored message is rejected if the sections before its body exceed delivery.MaxInline.
func TestOversizedHeadIsRejected(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, _ := readingStore()
		r := start(t, withStore(st))[0]
		s := sender(t, r, "a", nil)
		m := goamqp.NewMessage([]byte("x"))
		m.ApplicationProperties = map[string]any{"k": string(make([]byte, delivery.MaxInline))}
		receipt, err := s.SendWithReceipt(background(t), m, nil)
		if err != nil {
			t.Fatal(err)
		}
		state, err := receipt.Wait(background(t))
		if x, ok := state.(*goamqp.StateRejected); !ok || x.Error.Condition != goamqp.ErrCondMessageSizeExceeded {
			t.Errorf("got %T, %v, want amqp:link:message-size-exceeded", state, err)
		}
		awaitIdle(t, r)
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
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		_, rcv := durableReceiver(t, r, 5)
		eventually(t, "the store has the credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "5" })
		body := string(large(5 << 20))
		d, x := largeDelivery(1, payload(body))
		d.DeliveryCount = 3
		sub.consumer.Deliver(d)
		rest := payload(body)[len(d.Payload):]
		x.put(rest[:2<<20], nil)
		sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: payload("behind")})
		x.put(rest[2<<20:], io.EOF)
		m := receive(t, rcv)
		if text(m) != body || m.Header.DeliveryCount != 3 {
			t.Errorf("got %d bytes with header %+v, want the whole body and delivery-count 3", len(text(m)), m.Header)
		}
		if m := receive(t, rcv); text(m) != "behind" {
			t.Errorf("got %q", text(m))
		}
		if err := rcv.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store has the outcome",
			func() bool { return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == "[1 amqp.Accepted]" })
		if !x.isClosed() {
			t.Error("the tail was not closed")
		}
		awaitIdle(t, r)
	})
}

// attachDurable attaches a durable link with handle 1 and credit 10, and waits until the store has the credit.
func attachDurable(w *rawConn, sub *fakeSubscription, mode amqp.SenderSettleMode, maxSize uint64) {
	w.t.Helper()
	w.write(&amqp.Attach{Name: "durable", Handle: 1, Role: amqp.RoleReceiver, SndSettleMode: mode,
		MaxMessageSize: maxSize, Target: &amqp.Target{Address: "a"},
		Source: &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}})
	w.write(durableFlow(false))
	eventually(w.t, "the store has the credit", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "10" })
}

func durableFlow(drain bool) *amqp.Flow {
	return &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1 << 20, OutgoingWindow: 1 << 30, Handle: amqp.Some(uint32(1)),
		DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(10)), Drain: drain}
}

// A drain during a large delivery completes after the whole message has been sent.
func TestDrainCompletesAfterTheLargeDeliveryInProgress(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, sub := durableStore()
		r := start(t, withStore(st))[0]
		w := dialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
		attachDurable(w, sub, amqp.SenderUnsettled, 0)
		message := large(3 << 20)
		d, x := largeDelivery(1, message)
		sub.consumer.Deliver(d)
		_, first := next[*amqp.Transfer](w)
		w.write(durableFlow(true))
		eventually(t, "the store sees the drain", func() bool { return sub.get(func() string { return fmt.Sprint(sub.drain) }) == "true" })
		sub.consumer.Drained(10)
		x.put(message[len(d.Payload):], io.EOF)
		got := len(first)
		for more := true; more; {
			tr, payload := next[*amqp.Transfer](w)
			got, more = got+len(payload), tr.More
		}
		if got < len(message) {
			t.Errorf("got %d bytes, want %d", got, len(message))
		}
		for {
			if f, _ := next[*amqp.Flow](w); f.Handle.Set && f.Drain && f.LinkCredit.Value == 0 && f.DeliveryCount.Value == 10 {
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
		end  func(w *rawConn, x *fakeTail)
		want string
	}{
		{"tail fails", amqp.SenderUnsettled, 0, func(w *rawConn, x *fakeTail) { x.put([]byte("x"), errors.New("gone")) },
			"[1 amqp.Released]"},
		{"tail fails, pre-settled", amqp.SenderSettled, 0, func(w *rawConn, x *fakeTail) { x.put([]byte("x"), errors.New("gone")) },
			"[1 amqp.Released]"},
		{"complete, pre-settled", amqp.SenderSettled, 0, func(w *rawConn, x *fakeTail) { x.put(make([]byte, 3<<20), io.EOF) },
			"[1 amqp.Accepted]"},
		{"client disconnects", amqp.SenderUnsettled, 0, func(w *rawConn, x *fakeTail) { w.nc.Close() }, "[1 abandoned]"},
		{"exceeds max-message-size", amqp.SenderUnsettled, 1 << 20, func(w *rawConn, x *fakeTail) {}, "[1 exceeds 1048576]"},
	} {
		t.Run(x.name, func(t *testing.T) {
			st, sub := durableStore()
			r := start(t, withStore(st))[0]
			w := dialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
			attachDurable(w, sub, x.mode, x.most)
			d, rest := largeDelivery(1, large(3<<20))
			sub.consumer.Deliver(d)
			if x.most == 0 {
				next[*amqp.Transfer](w)
			}
			x.end(w, rest)
			eventually(t, "the store has an outcome", func() bool {
				return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == x.want ||
					sub.get(func() string { return sub.detached }) != ""
			})
			if got := sub.get(func() string { return fmt.Sprint(sub.outcomes) }); got != x.want {
				t.Errorf("got %s, want %s", got, x.want)
			}
			awaitIdle(t, r)
		})
	}
}

// A large message with a non-standard format is stored and delivered unchanged.
func TestLargeMessageInAnotherFormatIsStoredUnchanged(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, kept := readingStore()
		r := start(t, withStore(st))[0]
		for _, size := range []int{delivery.MaxInline + 1, 4 << 20} {
			message := large(size)
			pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte{1},
				MessageFormat: amqp.Some(uint32(5)), More: true}, message[:frameBytes]...)
			for at := frameBytes; at < len(message); at += frameBytes {
				pub.part(message[at:min(at+frameBytes, len(message))], at+frameBytes < len(message))
			}
			k := <-kept
			k.Receipt.Done(store.Result{Kind: store.Committed})
			d := store.Delivery{Payload: k.Payload, Tail: deliveryTail{k.Tail}}
			head, tail, format, err := content.StoredHead(nil, &d)
			if got := append(append(head, tail...), k.bytes[len(k.Payload):]...); err != nil || format != 5 || !bytes.Equal(got, message) {
				t.Errorf("got %d bytes, want %d (format %d, error %v)", len(got), len(message), format, err)
			}
		}
		awaitIdle(t, r)
	})
}
