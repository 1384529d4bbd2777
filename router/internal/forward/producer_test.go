package forward_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// dedupStore commits every publish and has an adjustable deduplication policy.
type dedupStore struct {
	*FakeStore
	dedup store.Deduplication
}

func (s *dedupStore) Deduplication(string) store.Deduplication {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return s.dedup
}

func (s *dedupStore) setAll(all bool) {
	s.Mu.Lock()
	s.dedup.All = all
	s.Mu.Unlock()
	s.PolicyChanged()
}

// keys returns the keys of the publishes since the previous call.
func (s *dedupStore) keys() (keys []*store.DedupKey) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	for _, p := range s.Published {
		keys = append(keys, p.Key)
	}
	s.Published = nil
	return keys
}

func newDedupStore(t *testing.T) *dedupStore {
	st, publishes := ReadingStore()
	t.Cleanup(func() { close(publishes) })
	go func() {
		for p := range publishes {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
	}()
	return &dedupStore{st, store.Deduplication{Window: store.DedupWindow{Millis: 5000, Messages: 70}}}
}

// startWithLogin starts a router that knows the users anna, me and m.
func startWithLogin(t *testing.T, s *dedupStore) *Router {
	return Start(t, func(c *router.Config) {
		c.Store = s
		c.Guard, c.PlainWithoutTLS = GuardWithUsers(t, "anna", "me", "m"), true
	})[0]
}

func producerOptions(name any) *goamqp.SenderOptions {
	return &goamqp.SenderOptions{Properties: map[string]any{"posthouse:producer": name}}
}

// senderAs attaches a sender with the given user and container-id.
func senderAs(t *testing.T, r *Router, user, container, address string, o *goamqp.SenderOptions) *goamqp.Sender {
	t.Helper()
	options := &goamqp.ConnOptions{ContainerID: container}
	if user != "" {
		options.SASLType = goamqp.SASLTypePlain(user, Password)
	}
	conn, err := DialAMQP(t, r.Config.Clients, options)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(Background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	snd, err := s.NewSender(Background(t), address, o)
	if err != nil {
		t.Fatal(err)
	}
	return snd
}

func withID(id any) *goamqp.Message {
	m := goamqp.NewMessage([]byte("x"))
	m.Properties = &goamqp.MessageProperties{MessageID: id}
	return m
}

func sendAll(t *testing.T, s *goamqp.Sender, ids ...any) {
	t.Helper()
	for _, id := range ids {
		if err := s.Send(Background(t), withID(id), nil); err != nil {
			t.Fatalf("message %v: %v", id, err)
		}
	}
}

func TestG19RepeatAnnotationIsPartOfTheKey(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		s := senderAs(t, startWithLogin(t, st), "", "container", "a", producerOptions("p"))
		send := func(repeat any) error {
			m := withID("4711")
			m.DeliveryAnnotations = goamqp.Annotations{"x-opt-posthouse-repeat": repeat}
			return s.Send(Background(t), m, nil)
		}
		sendAll(t, s, "4711")
		for _, repeat := range []uint64{1, 2, 1} {
			if err := send(repeat); err != nil {
				t.Fatal(err)
			}
		}
		if k := st.keys(); *k[0] == *k[1] || *k[1] == *k[2] || *k[1] != *k[3] {
			t.Errorf("got the keys %v, %v, %v and %v; want only the second and the last to be equal", k[0], k[1], k[2], k[3])
		}
		if err := send("one"); err == nil || !strings.Contains(err.Error(), "use a ulong") {
			t.Errorf("with a string: got %v", err)
		}
	})
}

// A message has the same key on every link, and different messages have different keys.
func TestKeyDependsOnlyOnUserProducerAndMessageID(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		r := startWithLogin(t, st)
		ids := []any{uint64(1), uint64(1000), "1", []byte("1"), "", goamqp.UUID{15: 1}, strings.Repeat("long", 1000)}
		seen := map[store.DedupKey]string{}
		for _, producer := range []struct{ user, name string }{{"", "p"}, {"", "q"}, {"me", "p"}, {"m", "ep"}} {
			var first []*store.DedupKey
			for i := range 2 {
				s := senderAs(t, r, producer.user, fmt.Sprint("container", i), "a", producerOptions(producer.name))
				if p := s.Properties(); p["posthouse:producer"] != producer.name || p["posthouse:producer-window"] != uint64(5000) ||
					p["posthouse:producer-messages"] != uint64(70) {
					t.Errorf("got attach properties %v", p)
				}
				sendAll(t, s, ids...)
				keys := st.keys()
				if first == nil {
					first = keys
				}
				for j, k := range keys {
					if k == nil || *k != *first[j] || k.Window != st.dedup.Window {
						t.Fatalf("%v: the key of %v is %v, want %v", producer, ids[j], k, first[j])
					}
				}
			}
			for j, k := range first {
				name := fmt.Sprint(producer, j)
				if other := seen[*k]; other != "" {
					t.Errorf("%s has the key of %s", name, other)
				}
				seen[*k] = name
			}
		}
		sendAll(t, Sender(t, r, "a", nil), ids...)
		for _, k := range st.keys() {
			if k != nil {
				t.Error("a message without a producer has a key")
			}
		}
	})
}

// Relayed and large messages get the same key as ordinary ones.
func TestRelayedAndLargeMessagesGetTheSameKeyAsOthers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		r := startWithLogin(t, st)
		relay, direct := senderAs(t, r, "", "c", "", producerOptions("p")), senderAs(t, r, "", "c", "a", producerOptions("p"))
		sendAll(t, direct, "1")
		m, address := withID("1"), "a"
		m.Properties.To = &address
		if err := relay.Send(Background(t), m, nil); err != nil {
			t.Fatal(err)
		}
		for _, size := range []int{delivery.MaxInline + 1, 3 << 20} {
			m := withID("1")
			m.Data = [][]byte{make([]byte, size)}
			if err := direct.Send(Background(t), m, nil); err != nil {
				t.Fatal(err)
			}
		}
		keys := st.keys()
		for i, k := range keys {
			if len(keys) != 4 || k == nil || *k != *keys[0] {
				t.Errorf("message %d of %d has the key %v", i, len(keys), k)
			}
		}
	})
}

func TestInvalidProducerIsRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		st.Distributions = map[string]store.Distribution{"jobs": store.Balanced}
		r := startWithLogin(t, st)
		for _, test := range []struct {
			name    any
			address string
			want    string
		}{
			{"", "a", "must not be empty"},
			{int64(1), "a", "must be a string"},
			{"p", "jobs", "anycast address"},
		} {
			_, err := Session(t, r).NewSender(Background(t), test.address, producerOptions(test.name))
			var e *goamqp.Error
			if !errors.As(err, &e) || e.Condition != goamqp.ErrCondInvalidField || !strings.Contains(e.Description, test.want) ||
				e.Info["property"] != "posthouse:producer" {
				t.Errorf("%v at %s: got %v", test.name, test.address, err)
			}
		}
		_, err := Session(t, r).NewSender(Background(t), "",
			&goamqp.SenderOptions{DynamicAddress: true, Properties: producerOptions("p").Properties})
		if err == nil || !strings.Contains(err.Error(), "temporary") {
			t.Errorf("a temporary address: got %v", err)
		}
	})
}

// Publishes to a queue are deduplicated like those to a durable subscription.
func TestProducersMessageToAQueueGetsAKey(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		st.Distributions = map[string]store.Distribution{"jobs": store.Queue}
		sendAll(t, senderAs(t, startWithLogin(t, st), "anna", "c", "jobs", producerOptions("p")), "1")
		if keys := st.keys(); len(keys) != 1 || keys[0] == nil {
			t.Errorf("got %v", keys)
		}
	})
}

// A producer's message without a message-id is rejected with a hint and delivered to no one, even on a direct address.
func TestProducerRequiresMessageID(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		r := startWithLogin(t, st)
		rcv := Receiver(t, r, "a", 10)
		Reaches(t, r, "a", 1)
		s := senderAs(t, r, "", "c", "a", producerOptions("p"))
		for _, kind := range []store.AdmissionKind{store.Direct, store.Durable} {
			st.Mu.Lock()
			st.Admission = store.Admission{Kind: kind}
			st.Mu.Unlock()
			err := s.Send(Background(t), goamqp.NewMessage([]byte("x")), nil)
			var e *goamqp.Error
			if !errors.As(err, &e) || e.Condition != goamqp.ErrCondInvalidField || !strings.Contains(e.Description, "set one") {
				t.Errorf("got %v", err)
			}
		}
		sendAll(t, s, "1")
		if m := Receive(t, rcv); m.Properties == nil || m.Properties.MessageID != "1" {
			t.Errorf("got %v", m.Properties)
		}
	})
}

// A policy can make every publisher a producer, named by its container-id. A change applies from the next message.
func TestContainersAreProducers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		r := startWithLogin(t, st)
		a, b, named := senderAs(t, r, "", "a", "x", nil), senderAs(t, r, "", "b", "x", nil), senderAs(t, r, "", "a", "x", producerOptions("a"))
		sendAll(t, a, "1")
		st.setAll(true)
		for _, s := range []*goamqp.Sender{a, b, named, senderAs(t, r, "", "a", "x", nil)} {
			sendAll(t, s, "1")
		}
		st.setAll(false)
		sendAll(t, a, "1")
		k := st.keys()
		if k[0] != nil || k[5] != nil || *k[1] == *k[2] || *k[1] == *k[3] || *k[1] != *k[4] {
			t.Errorf("keys %v", k)
		}
		st.setAll(true)
		if p := senderAs(t, r, "", "a", "x", nil).Properties(); p["posthouse:producer-window"] != uint64(5000) {
			t.Errorf("got attach properties %v", p)
		}
		if err := a.Send(Background(t), goamqp.NewMessage(nil), nil); err == nil || !strings.Contains(err.Error(), "deduplicate: container") {
			t.Errorf("got %v", err)
		}
	})
}

// If container-ids name the producers, the attach of a client without one is refused.
func TestEmptyContainerIDIsRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := newDedupStore(t)
		st.dedup.All = true
		r := startWithLogin(t, st)
		nc, err := DialPort(t, r.Config.Clients)
		if err != nil {
			t.Fatal(err)
		}
		defer nc.Close()
		w := NewRawConn(t, nc)
		if _, err := nc.Write(amqp.HeaderAMQP.Append(nil)); err != nil {
			t.Fatal(err)
		}
		w.Write(&amqp.Open{MaxFrameSize: 64 << 10})
		w.Write(&amqp.Begin{IncomingWindow: 10, OutgoingWindow: 10, HandleMax: 10})
		w.Write(&amqp.Attach{Name: "wire", Role: amqp.RoleSender, InitialDeliveryCount: amqp.Some(uint32(0)), Source: &amqp.Source{},
			Target: &amqp.Target{Address: "a"}})
		if d, _ := NextFrame[*amqp.Detach](w); d.Error == nil || !strings.Contains(d.Error.Description, "container-id") {
			t.Errorf("got %+v", d)
		}
	})
}

// A producer resends from a rejected message on, so the later ones must not be stored first. One that leaves for any other
// reason may not want outcomes at all.
func TestG03ProducerThatLeavesAfterALossOfQuorumWithdrawsItsWaitingMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		for reason, wantWithdrawn := range map[string]bool{"no-quorum": true, "limit": false} {
			st, publishes := ReadingStore()
			st.OutageRejects = true
			r := Start(t, WithStore(st))[0]
			ctx := Background(t)
			sender := senderAs(t, r, "", "c", "a", producerOptions("p"))
			first, err := sender.SendWithReceipt(ctx, withID(uint64(1)), nil)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := sender.SendWithReceipt(ctx, withID(uint64(2)), nil); err != nil {
				t.Fatal(err)
			}
			rejected := <-publishes
			waiting := <-publishes
			rejected.Receipt.Done(store.Result{Kind: store.Rejected, Err: &amqp.Error{Info: map[amqp.Symbol]any{"reason": reason}}})
			if _, err := first.Wait(ctx); err != nil {
				t.Fatal(err)
			}
			if err := sender.Close(ctx); err != nil {
				t.Fatal(err)
			}
			isWithdrawn := func() bool {
				select {
				case <-waiting.Cancel:
					return true
				default:
					return false
				}
			}
			Eventually(t, "the second message is withdrawn only after no-quorum", func() bool { return isWithdrawn() == wantWithdrawn })
			waiting.Receipt.Done(store.Result{Kind: store.Committed})
		}
	})
}

// Without a quorum, messages can also wait in the router. Those sent just before the producer leaves look like the messages of
// a pipelining client, which outlive their link.
func TestG03MessagesThatWaitForAdmissionDoNotOvertakeOneThatTheProducerResends(t *testing.T) {
	for _, reason := range []string{"no-quorum", "isolated"} {
		SimulateSubtest(t, reason, func(t *testing.T) {
			st, publishes := ReadingStore()
			st.OutageRejects = true
			st.Admission = store.Admission{Kind: store.Reject, Err: &amqp.Error{Info: map[amqp.Symbol]any{"reason": reason}}}
			r := Start(t, WithStore(st))[0]
			ctx := Background(t)
			sender := senderAs(t, r, "", "c", "a", producerOptions("p"))
			if err := sender.Send(ctx, withID(uint64(1)), nil); err == nil {
				t.Fatal("the first message was accepted")
			}
			st.SetAdmission(store.Admission{Kind: store.Wait})
			if _, err := sender.SendWithReceipt(ctx, withID(uint64(2)), nil); err != nil {
				t.Fatal(err)
			}
			if err := sender.Close(ctx); err != nil {
				t.Fatal(err)
			}
			Eventually(t, "the second message is discarded", func() bool {
				st.SetAdmission(store.Admission{Kind: store.Wait}) // makes the router look at its waiting routes
				return r.Forwarder.Publishers.BlockedRoutes() == 0
			})
			if len(publishes) > 0 {
				t.Error("the second message has reached the store")
			}
		})
	}
}

// The producer leaves for another node, for example. Only its second message is recent enough to outlive the link.
func TestG03RecentMessageOfAProducerDoesNotOvertakeADiscardedOne(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Wait}}
		r := Start(t, WithStore(st))[0]
		ctx := Background(t)
		sender := senderAs(t, r, "", "c", "a", producerOptions("p"))
		if _, err := sender.SendWithReceipt(ctx, withID(uint64(1)), nil); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the first message waits", func() bool { return r.Forwarder.Publishers.BlockedRoutes() == 1 })
		for range subscriber.ActiveTicks {
			r.Forwarder.Tick(time.Now())
		}
		if _, err := sender.SendWithReceipt(ctx, withID(uint64(2)), nil); err != nil {
			t.Fatal(err)
		}
		if err := sender.Close(ctx); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "both messages are discarded", func() bool { return r.Forwarder.Publishers.BlockedRoutes() == 0 })
	})
}
