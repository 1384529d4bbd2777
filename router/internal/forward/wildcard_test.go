package forward_test

import (
	"bytes"
	"fmt"
	"reflect"
	"strconv"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// messageTo returns a message for an anonymous link.
func messageTo(address, body string) *goamqp.Message {
	m := goamqp.NewMessage([]byte(body))
	m.Properties = &goamqp.MessageProperties{To: &address}
	return m
}

func mustSend(t *testing.T, s *goamqp.Sender, m *goamqp.Message) {
	t.Helper()
	if err := s.Send(Background(t), m, nil); err != nil {
		t.Fatal(err)
	}
}

// wantFrom accepts the next message, and checks its body and its address annotation. An empty address means none.
func wantFrom(t *testing.T, r *goamqp.Receiver, address, body string) *goamqp.Message {
	t.Helper()
	m := Receive(t, r)
	if got, _ := m.Annotations[string(wire.AnnotationAddress)].(string); got != address || Text(m) != body {
		t.Fatalf("the subscriber of %s got %.40q from %q, want %.40q from %q", r.Address(), Text(m), got, body, address)
	}
	if err := r.AcceptMessage(Background(t), m); err != nil {
		t.Fatal(err)
	}
	return m
}

func storeAll() *FakeStore {
	return &FakeStore{Admission: store.Admission{Kind: store.Durable},
		OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
}

// Each router has subscribers of an address and of two patterns that match it. Every link carries each message once.
func TestG05OverlappingPatternsAddNoCopies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, Plain)
		const address, count = "orders.eu.created", 3
		var exact, wildcard []*goamqp.Receiver
		for at := range n {
			exact = append(exact, n.subscribe(t, at, address, 10))
			wildcard = append(wildcard, n.subscribe(t, at, "orders.#", 10), n.subscribe(t, at, "*.*.created", 10))
			n.subscribe(t, at, "orders.*", 10) // does not match
		}
		copies := 0
		for at, r := range n {
			s := Sender(t, r, address, nil)
			for i := range count {
				Send(t, s, fmt.Sprint(at, i))
			}
			for i := range count {
				for _, rcv := range exact {
					wantFrom(t, rcv, "", fmt.Sprint(at, i))
				}
				for _, rcv := range wildcard {
					wantFrom(t, rcv, address, fmt.Sprint(at, i))
				}
			}
			hops := 3
			if r.Uplink != nil {
				hops-- // a publish on the uplink does not count as a copy
			}
			copies += count * (len(exact) + len(wildcard) + hops)
		}
		if got := CopiesSent(t, copies, n['a'], n['b'], n['e'], n['f']); got != copies {
			t.Errorf("the routers sent %d copies, want %d", got, copies)
		}
	})
}

func TestWildcardSubscribersGetMatchingMessagesWithTheirAddress(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, Plain)
		for _, p := range placements {
			relay := Sender(t, n[p[0]], "", nil)
			early := Sender(t, n[p[0]], p+".early", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
			mustSend(t, relay, messageTo(p+".early", "before the subscription"))
			filter := []goamqp.LinkFilter{goamqp.NewSelectorFilter("urgent = TRUE")}
			urgent, err := Session(t, n[p[1]]).NewReceiver(Background(t), p+".*", &goamqp.ReceiverOptions{Filters: filter})
			if err != nil {
				t.Fatal(err)
			}
			n.routed(t, p[1], p+".*")
			all, exact := n.subscribe(t, p[1], p+".#", 10), n.subscribe(t, p[1], p+".early", 10)

			mustSend(t, early, goamqp.NewMessage([]byte("presettled")))
			wantFrom(t, all, p+".early", "presettled")
			wantFrom(t, exact, "", "presettled")

			m := messageTo(p+".new", "first")
			m.Header, m.ApplicationProperties = &goamqp.MessageHeader{Priority: 4, TTL: time.Hour}, map[string]any{"urgent": true}
			m.Annotations = goamqp.Annotations{"x-opt-mine": "kept", string(wire.AnnotationAddress): "forged"}
			m.DeliveryAnnotations = goamqp.Annotations{"x-opt-hop": "dropped"}
			mustSend(t, relay, m)
			for _, rcv := range []*goamqp.Receiver{all, urgent} {
				got := wantFrom(t, rcv, p+".new", "first")
				if got.Annotations["x-opt-mine"] != "kept" || len(got.DeliveryAnnotations) > 0 || !reflect.DeepEqual(got.Header, m.Header) {
					t.Errorf("%s: got header %+v, annotations %v and %v", p, got.Header, got.DeliveryAnnotations, got.Annotations)
				}
			}

			streamed := string(Large(2 << 20))
			mustSend(t, relay, messageTo(p+".large.one", streamed))
			wantFrom(t, all, p+".large.one", streamed)

			for _, rcv := range []*goamqp.Receiver{all, urgent, exact} {
				if err := rcv.Close(Background(t)); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

// A wildcard subscriber gets a message in another format unchanged, and one without a body with its address.
func TestWildcardCopyGetsItsAddressOnlyInTheStandardFormat(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		sub, pub := DialRaw(t, r, amqp.RoleReceiver, "a.*", 1<<20), DialRaw(t, r, amqp.RoleSender, "a.b", 1<<20)
		Eventually(t, "the subscriber is attached", func() bool { return r.Forwarder.Table.HasWildcardConsumers("a.b") })
		pub.AwaitCredit()
		for i, payload := range [][]byte{(&amqp.Message{Value: "opaque"}).Append(nil), (&amqp.Header{Durable: true}).Append(nil)} {
			format := uint32(1-i) << 8
			pub.Write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(i)), DeliveryTag: []byte{byte(i)}, MessageFormat: amqp.Some(format)}, payload...)
			_, got := NextFrame[*amqp.Transfer](sub)
			if !bytes.HasPrefix(got, payload) || bytes.HasSuffix(got, []byte("a.b")) != (format == 0) {
				t.Errorf("format %#x: got %q for %q", format, got, payload)
			}
		}
	})
}

func TestPatternsMatchOnlyTopicsAndQueues(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, func() *FakeStore { return &FakeStore{Distributions: map[string]store.Distribution{}} }, Plain)
		var all []*goamqp.Receiver
		for at := range n {
			all = append(all, n.subscribe(t, at, "#", 10))
		}
		events, s := n.subscribe(t, 'f', "$events.#", 10), Sender(t, n['e'], "", nil)
		wantNext := func(address string) {
			t.Helper()
			mustSend(t, s, messageTo(address, "next"))
			for _, rcv := range all {
				wantFrom(t, rcv, address, "next")
			}
		}

		if sent, err := n['a'].Announce("$events.test", Payload("event")); !sent || err != nil {
			t.Fatal(sent, err)
		}
		wantFrom(t, events, "$events.test", "event")
		temporary, err := Session(t, n['f']).NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true})
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "edge f is known", func() bool { return n['a'].Forwarder.Table.ParentOf("f") == "b" })
		mustSend(t, s, messageTo(temporary.Address(), "reply"))
		wantFrom(t, temporary, "", "reply")
		wantNext("jobs")

		distribute := func(d store.Distribution) {
			for _, r := range []*Router{n['a'], n['b']} {
				st := r.Config.Store.(*FakeStore)
				st.Mu.Lock()
				st.Distributions["jobs"] = d
				st.Mu.Unlock()
				st.PolicyChanged()
			}
			for _, r := range []*Router{n['e'], n['f']} {
				Eventually(t, "the edge has the policy", func() bool { return r.Forwarder.Table.HasWildcardConsumers("jobs") != d.Anycast() })
			}
			Eventually(t, "the edge has applied it", func() bool { return n['e'].Forwarder.Table.Find("jobs").Targets().HasWildcards() != d.Anycast() })
		}
		distribute(store.Balanced)
		worker := StartWorker(t, Receiver(t, n['b'], "jobs", 10), 0)
		Reaches(t, n['a'], "jobs", 1)
		mustSend(t, s, messageTo("jobs", "job"))
		Eventually(t, "the worker has the job", func() bool { return worker.Count() == 1 })
		wantNext("news")
		distribute(store.Multicast)
		wantNext("jobs")
	})
}

// tapStore is a store whose only queue is "work.q".
type tapStore struct{ *FakeStore }

func (tapStore) Admit(address string) store.Admission {
	return store.Admission{Kind: store.Durable, Queue: address == "work.q"}
}

func (s tapStore) AdmitQueue(r store.QueueRequest) store.Admission {
	if a := s.Admit(r.Address); a.Queue {
		return a
	}
	return s.FakeStore.AdmitQueue(r)
}

// Wildcard subscribers get a copy of a queue's message, and never slow the queue down. A receiver of the address itself
// that has not joined the queue yet gets none.
func TestWildcardSubscribersGetQueueCopiesWithoutSlowingTheQueue(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		withQueue := func(c *router.Config) { NeverIdle(c); c.LinkCredit, c.Store = smallCredit, tapStore{storeAll()} }
		routers := Start(t, withQueue, withQueue)
		n := smallNetwork{'a': routers[0], 'b': routers[1], 'e': StartEdge(t, "e", nil, routers[0]), 'f': StartEdge(t, "f", nil, routers[1])}
		var taps []*goamqp.Receiver
		for at := range n {
			taps = append(taps, n.subscribe(t, at, "work.*", 10))
		}
		for _, at := range []byte("abf") {
			n.subscribe(t, at, "work.q", 10)
		}
		jms := func(address string) *goamqp.Message {
			m := messageTo(address, "job")
			m.Annotations = goamqp.Annotations{"x-opt-jms-dest": int8(0)}
			return m
		}
		for _, at := range []byte("ae") {
			s := Sender(t, n[at], "", nil)
			if err := s.Send(Background(t), jms("work.refused"), nil); err == nil {
				t.Error("a message for a queue that cannot be created was accepted")
			}
			for _, m := range []*goamqp.Message{jms("work.q"), messageTo("work.q", "plain"), messageTo("work.topic", "last")} {
				mustSend(t, s, m)
				for _, rcv := range taps {
					wantFrom(t, rcv, *m.Properties.To, Text(m))
				}
			}
		}
		for _, at := range []byte("abf") {
			links, _, _ := n[at].Links(router.Filter{Address: "work.q"}, 0, router.LinkPosition{}, 10)
			for _, l := range links {
				if !l.Publisher() && l.Deliveries > 0 {
					t.Errorf("a topic receiver at %c got %d of the queue's messages", at, l.Deliveries)
				}
			}
		}
		flood(t, Sender(t, n['a'], "work.q", nil), 0, 5*smallCredit)()
	})
}

func TestWildcardSubscriberStaysWhenAQueueIsCreated(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := NewQueueStore(store.Multicast)
		r := Start(t, func(c *router.Config) { c.Store = st })[0]
		rcv, s := Receiver(t, r, "*", 10), Sender(t, r, "a", nil)
		exact := Receiver(t, r, "a", 10)
		wantDelivered(t, s, rcv, "topic")
		wantFrom(t, exact, "", "topic")
		st.FakeStore.Mu.Lock()
		st.Distributions["a"] = store.Queue
		st.FakeStore.Mu.Unlock()
		r.Clients.QueueCreated("a")
		Eventually(t, "the exact receiver has joined the queue", func() bool { return st.Subscribed() == 1 })
		st.PolicyChanged()
		st.SetAdmission(store.Admission{Kind: store.Durable, Queue: true})
		st.FakeStore.Mu.Lock()
		st.OnPublish = storeAll().OnPublish
		st.FakeStore.Mu.Unlock()
		wantDelivered(t, s, rcv, "queue")
	})
}

func TestWildcardSubscribersDecideOutcomes(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, func() *FakeStore {
			st := &FakeStore{IsEndToEnd: true, Release: map[string]bool{}}
			for _, p := range placements {
				st.Release[p+".x"] = true
			}
			return st
		}, Plain)
		for _, p := range placements {
			s := Sender(t, n[p[0]], p+".x", nil)
			if state := Send(t, s, "unrouted"); p[0] == 'a' && !Is[*goamqp.StateReleased](state) {
				t.Errorf("%s: got %T without a subscriber, want released", p, state)
			}
			rcv := n.subscribe(t, p[1], p+".*", 10)
			wantDelivered(t, s, rcv, "accepted")
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("rejected")), nil)
			if err == nil {
				err = rcv.RejectMessage(Background(t), Receive(t, rcv), nil)
			}
			if err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateRejected](state) {
				t.Errorf("%s: got %T, %v, want the subscriber's rejection", p, state, err)
			}
		}
	})
}

func TestG01PartitionedTopicCountsWildcardSubscribers(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &countingStore{Admission: store.Admission{Kind: store.Direct, Partitioned: true, Err: errTestNoQuorum}}
		a := Start(t, func(c *router.Config) { c.Store = st })[0]
		for _, at := range []*Router{a, StartEdge(t, "e", nil, a)} {
			s := Sender(t, at, at.Config.Node+".news", nil)
			wantNoQuorum(t, Send(t, s, "rejected"))
			wantDelivered(t, s, Receiver(t, at, at.Config.Node+".*", 10), "accepted")
		}
		if n := st.passed.Load(); n != 2 {
			t.Errorf("%d messages were counted as loss, want 2", n)
		}
	})
}

func TestEdgeRejectsBeforeDeliveryToPatterns(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Reject, Err: errTestNoQuorum}, OutageRejects: true}
		e := StartEdge(t, "e", nil, Start(t, WithStore(st))[0])
		rcv := Receiver(t, e, "#", 10)
		wantNoQuorum(t, Send(t, Sender(t, e, "a", nil), "rejected"))
		st.SetAdmission(store.Admission{})
		wantDelivered(t, Sender(t, e, "b", nil), rcv, "accepted")
	})
}

func TestG09WildcardSubscriberSetsThePace(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const total = 5 * smallCredit
		n := startSmall(t, noPolicy, NeverIdle)
		for _, p := range placements {
			rcv, s := n.subscribe(t, p[1], p+".*", 1), Sender(t, n[p[0]], p+".x", nil)
			Send(t, s, strconv.Itoa(0))
			Consume(t, rcv, 0, 1)
			wait := flood(t, s, 1, total)
			Consume(t, rcv, 1, total)
			wait()
		}
	})
}

// A subscriber whose pattern begins with a wildcard neither slows a publisher down, nor speeds it up at the expense of others.
func TestG15ObserverPacesNothing(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, NeverIdle)
		const total = 5 * smallCredit
		for _, p := range placements {
			observer := n.subscribe(t, p[1], "*."+p, 1)
			s := Sender(t, n[p[0]], "x."+p, nil)
			Send(t, s, "0")
			Receive(t, observer)
			flood(t, s, 1, total)()
		}

		n.subscribe(t, 'a', "#", 2*total)
		slow := n.subscribe(t, 'a', "news", 1)
		s := Sender(t, n['a'], "news", nil)
		Send(t, s, "0")
		Consume(t, slow, 0, 1)
		wait := flood(t, s, 1, total)
		Consume(t, slow, 1, total)
		wait()
	})
}
