package router

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/store"
)

// keptPublish is a publish whose rest the store has read to its end, or to an error.
type keptPublish struct {
	store.Publish
	bytes []byte
	err   error
}

// keeping is a store that captures everything, reads it and leaves the answer to the test.
func keeping() (*fakeStore, chan keptPublish) {
	kept := make(chan keptPublish, 100)
	return &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
		if p.Tail == nil {
			kept <- keptPublish{p, p.Payload, nil}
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
					kept <- keptPublish{p, all, err}
					return
				}
				if n == 0 {
					<-more
				}
			}
		}()
	}}, kept
}

// A large message that is to be kept reaches the store as it came, and direct subscribers as well; the store alone answers, and what comes behind it waits until then.
func TestLargeMessagesAreKept(t *testing.T) {
	annotated := amqp.Message{DeliveryAnnotations: amqp.Map{{Key: amqp.Symbol("x"), Value: "y"}}, Properties: &amqp.Properties{Subject: "s"}, Data: [][]byte{make([]byte, 3<<20)}}
	without := annotated
	without.DeliveryAnnotations = nil
	for _, x := range []struct {
		name       string
		sent, kept []byte
	}{
		{"all in memory", large(forward.MaxInline), large(forward.MaxInline)},
		{"streamed", large(5 << 20), large(5 << 20)},
		{"with delivery annotations", annotated.Append(nil), without.Append(nil)},
	} {
		t.Run(x.name, func(t *testing.T) {
			st, kept := keeping()
			r := start(t, withStore(st))[0]
			rcv := receiver(t, r, "films", 10)
			reaches(t, r, "films", 1)
			pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
			pub.awaitCredit()
			pub.part(pub.sendAllBut(x.sent, 1000), false)
			pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, payload("behind")...)
			first := <-kept
			if !bytes.Equal(first.bytes, x.kept) || first.err != nil {
				t.Errorf("%d bytes are kept of %d, %v", len(first.bytes), len(x.kept), first.err)
			}
			if m := receive(t, rcv); len(m.GetData()) < forward.MaxInline {
				t.Errorf("%d bytes came", len(m.GetData()))
			} else if err := rcv.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			if n := st.len(); n != 1 {
				t.Errorf("the store has %d messages before it has answered the large one", n)
			}
			first.Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := next[*amqp.Disposition](pub); d.First != 0 || d.State != (amqp.Accepted{}) {
				t.Errorf("answered %+v", d)
			}
			second := <-kept
			if !bytes.Equal(second.bytes, payload("behind")) {
				t.Errorf("then comes %q", second.bytes)
			}
			second.Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := next[*amqp.Disposition](pub); d.First != 1 || d.State != (amqp.Accepted{}) {
				t.Errorf("answered %+v", d)
			}
			if m := receive(t, rcv); text(m) != "behind" {
				t.Errorf("got %q", text(m))
			}
			awaitIdle(t, r)
		})
	}
}

// A publisher that aborts its message, or leaves, gets no answer; the store hears of it, and what comes behind goes on.
func TestLargeMessagesThatAreKeptAreAborted(t *testing.T) {
	st, kept := keeping()
	r := start(t, withStore(st))[0]
	for _, leave := range []bool{false, true} {
		pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.awaitCredit()
		pub.sendAllBut(large(3<<20), 1000)
		eventually(t, "the store reads it", func() bool { return st.len() > 0 })
		if leave {
			pub.nc.Close()
		} else {
			pub.write(&amqp.Transfer{Aborted: true})
		}
		if k := <-kept; !errors.Is(k.err, endpoint.ErrAborted) {
			t.Errorf("the store has read %d bytes, %v", len(k.bytes), k.err)
		}
		if !leave {
			pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(1)), DeliveryTag: []byte{9}}, payload("behind")...)
			(<-kept).Receipt.Done(store.Result{Kind: store.Committed})
			if d, _ := next[*amqp.Disposition](pub); d.First != 1 || d.State != (amqp.Accepted{}) {
				t.Errorf("answered %+v", d)
			}
		}
		st.mu.Lock()
		st.published = nil
		st.mu.Unlock()
		awaitIdle(t, r)
	}
}

// A message that the store refuses at its first part is answered at its end, when go-amqp looks for an answer, and the link goes on.
func TestALargeMessageIsRefusedAtItsEnd(t *testing.T) {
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
			t.Errorf("answered %T", state)
		}
	}
	st.admit(store.Admission{})
	if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
		t.Errorf("answered %T", state)
	}
	awaitIdle(t, r)
}

// A refused message that its publisher aborts has no answer, and gives its place in the window back.
func TestARefusedLargeMessageIsAborted(t *testing.T) {
	st := &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
		if p.Tail != nil {
			p.Tail.Close()
		}
		p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
	}}
	r := start(t, func(c *Config) { withStore(st)(c); c.LinkCredit = 1 })[0]
	pub := dialRawAttach(t, r, &amqp.Attach{Role: amqp.RoleSender, RcvSettleMode: amqp.ReceiverSecond, Source: &amqp.Source{}, Target: &amqp.Target{Address: "films"}}, 1<<20)
	for range 3 {
		pub.awaitCredit()
		pub.sendAllBut(large(3<<20), 1000)
		pub.write(&amqp.Transfer{Aborted: true})
	}
	pub.awaitCredit()
	awaitIdle(t, r)
}

// What a memory must know of a message has to fit into one piece.
func TestALargeHeadIsNotKept(t *testing.T) {
	st, _ := keeping()
	r := start(t, withStore(st))[0]
	s := sender(t, r, "a", nil)
	m := goamqp.NewMessage([]byte("x"))
	m.ApplicationProperties = map[string]any{"k": string(make([]byte, forward.MaxInline))}
	receipt, err := s.SendWithReceipt(background(t), m, nil)
	if err != nil {
		t.Fatal(err)
	}
	state, err := receipt.Wait(background(t))
	if x, ok := state.(*goamqp.StateRejected); !ok || x.Error.Condition != goamqp.ErrCondMessageSizeExceeded {
		t.Errorf("got %T %v", state, err)
	}
	awaitIdle(t, r)
}

// tape is the rest of a large delivery, as a store has it.
type tape struct {
	mu     sync.Mutex
	b      []byte
	err    error
	more   func()
	read   int
	closed bool
}

func (x *tape) Read(b []byte) (int, error) {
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

// written is the rest of a publish as that of a delivery.
type written struct{ store.Tail }

func (written) Written(int) {}

func (x *tape) Written(int) {}

func (x *tape) OnReadable(f func()) { x.more = f }

func (x *tape) Close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.closed = true
}

func (x *tape) put(b []byte, err error) {
	x.mu.Lock()
	x.b, x.err = append(x.b, b...), err
	x.mu.Unlock()
	x.more()
}

func (x *tape) isClosed() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.closed
}

// stored makes a large delivery of a message.
func stored(seq uint64, message []byte) (store.Delivery, *tape) {
	x := &tape{}
	const from = 70000
	return store.Delivery{Handle: store.Handle{Seq: seq}, Payload: message[:from], Tail: x, TailSize: uint64(len(message) - from)}, x
}

// A large message from the store goes out as it is there, with a header of its own, and the client's outcome counts.
func TestALargeDelivery(t *testing.T) {
	st, sub := durableStore()
	r := start(t, withStore(st))[0]
	_, rcv := durableReceiver(t, r, 5)
	eventually(t, "credit is told", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "5" })
	body := string(large(5 << 20))
	d, x := stored(1, payload(body))
	d.DeliveryCount = 3
	sub.consumer.Deliver(d)
	rest := payload(body)[len(d.Payload):]
	x.put(rest[:2<<20], nil)
	sub.consumer.Deliver(store.Delivery{Handle: store.Handle{Seq: 2}, Payload: payload("behind")})
	x.put(rest[2<<20:], io.EOF)
	m := receive(t, rcv)
	if text(m) != body || m.Header.DeliveryCount != 3 {
		t.Errorf("%d bytes came, %+v", len(text(m)), m.Header)
	}
	if m := receive(t, rcv); text(m) != "behind" {
		t.Errorf("got %q", text(m))
	}
	if err := rcv.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the outcome is told", func() bool { return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == "[1 amqp.Accepted]" })
	if !x.isClosed() {
		t.Error("the rest is not closed")
	}
	awaitIdle(t, r)
}

// attachDurable attaches a link on a durable subscription, with handle 1 and a credit of 10, and waits until the store knows.
func attachDurable(w *rawConn, sub *fakeSubscription, mode amqp.SenderSettleMode, most uint64) {
	w.t.Helper()
	w.write(&amqp.Attach{Name: "durable", Handle: 1, Role: amqp.RoleReceiver, SndSettleMode: mode, MaxMessageSize: most, Target: &amqp.Target{Address: "a"},
		Source: &amqp.Source{Address: "a", Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever}})
	w.write(durableFlow(false))
	eventually(w.t, "credit is told", func() bool { return sub.get(func() string { return fmt.Sprint(sub.credit) }) == "10" })
}

func durableFlow(drain bool) *amqp.Flow {
	return &amqp.Flow{NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1 << 20, OutgoingWindow: 1 << 30, Handle: amqp.Some(uint32(1)),
		DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(10)), Drain: drain}
}

// A client that drains in the middle of a large delivery gets it whole, and then its credit back.
func TestADrainInALargeDelivery(t *testing.T) {
	st, sub := durableStore()
	r := start(t, withStore(st))[0]
	w := dialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
	attachDurable(w, sub, amqp.SenderUnsettled, 0)
	message := large(3 << 20)
	d, x := stored(1, message)
	sub.consumer.Deliver(d)
	_, first := next[*amqp.Transfer](w)
	w.write(durableFlow(true))
	eventually(t, "the drain is told", func() bool { return sub.get(func() string { return fmt.Sprint(sub.drain) }) == "true" })
	sub.consumer.Drained()
	x.put(message[len(d.Payload):], io.EOF)
	got := len(first)
	for more := true; more; {
		tr, payload := next[*amqp.Transfer](w)
		got, more = got+len(payload), tr.More
	}
	if got < len(message) {
		t.Errorf("%d bytes came of %d", got, len(message))
	}
	for {
		if f, _ := next[*amqp.Flow](w); f.Handle.Set && f.Drain && f.LinkCredit.Value == 0 && f.DeliveryCount.Value == 10 {
			break
		}
	}
}

// Whatever ends a large delivery before its end, the store hears of it.
func TestALargeDeliveryEnds(t *testing.T) {
	for _, x := range []struct {
		name string
		mode amqp.SenderSettleMode
		most uint64
		end  func(w *rawConn, x *tape)
		want string
	}{
		{"it is given up", amqp.SenderUnsettled, 0, func(w *rawConn, x *tape) { x.put([]byte("x"), errors.New("gone")) }, "[1 amqp.Released]"},
		{"it is given up, presettled", amqp.SenderSettled, 0, func(w *rawConn, x *tape) { x.put([]byte("x"), errors.New("gone")) }, "[1 amqp.Released]"},
		{"it comes to its end, presettled", amqp.SenderSettled, 0, func(w *rawConn, x *tape) { x.put(make([]byte, 3<<20), io.EOF) }, "[1 amqp.Accepted]"},
		{"its client leaves", amqp.SenderUnsettled, 0, func(w *rawConn, x *tape) { w.nc.Close() }, "[1 amqp.Modified]"},
		{"it is more than its client takes", amqp.SenderUnsettled, 1 << 20, func(w *rawConn, x *tape) {}, "[1 exceeds 1048576]"},
	} {
		t.Run(x.name, func(t *testing.T) {
			st, sub := durableStore()
			r := start(t, withStore(st))[0]
			w := dialRaw(t, r, amqp.RoleReceiver, "other", 1<<20)
			attachDurable(w, sub, x.mode, x.most)
			d, rest := stored(1, large(3<<20))
			sub.consumer.Deliver(d)
			if x.most == 0 {
				next[*amqp.Transfer](w)
			}
			x.end(w, rest)
			eventually(t, "the store hears of it", func() bool {
				return sub.get(func() string { return fmt.Sprint(sub.outcomes) }) == x.want || sub.get(func() string { return sub.detached }) != ""
			})
			if got := sub.get(func() string { return fmt.Sprint(sub.outcomes) }); got != x.want {
				t.Errorf("got %s, want %s", got, x.want)
			}
			awaitIdle(t, r)
		})
	}
}

// A large message of a foreign format is kept, and comes back as it was.
func TestALargeMessageOfAnotherFormat(t *testing.T) {
	st, kept := keeping()
	r := start(t, withStore(st))[0]
	for _, size := range []int{forward.MaxInline + 1, 4 << 20} {
		message := large(size)
		message[0] = 77
		pub := dialRaw(t, r, amqp.RoleSender, "films", 1<<20)
		pub.awaitCredit()
		pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(0)), DeliveryTag: []byte{1}, MessageFormat: amqp.Some(uint32(5)), More: true}, message[:frameBytes]...)
		for at := frameBytes; at < len(message); at += frameBytes {
			pub.part(message[at:min(at+frameBytes, len(message))], at+frameBytes < len(message))
		}
		k := <-kept
		k.Receipt.Done(store.Result{Kind: store.Committed})
		d := store.Delivery{Payload: k.Payload, Tail: written{k.Tail}}
		head, tail, format, err := forward.StoredHead(nil, &d)
		if got := append(append(head, tail...), k.bytes[len(k.Payload):]...); err != nil || format != 5 || !bytes.Equal(got, message) {
			t.Errorf("%d bytes come back of %d, format %d, %v", len(got), len(message), format, err)
		}
	}
	awaitIdle(t, r)
}
