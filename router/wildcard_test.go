package router

import (
	"bytes"
	"fmt"
	"reflect"
	"strconv"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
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
	if err := s.Send(background(t), m, nil); err != nil {
		t.Fatal(err)
	}
}

// wantFrom accepts the next message, and checks its body and its address annotation. An empty address means none.
func wantFrom(t *testing.T, r *goamqp.Receiver, address, body string) *goamqp.Message {
	t.Helper()
	m := receive(t, r)
	if got, _ := m.Annotations[string(wire.AnnotationAddress)].(string); got != address || text(m) != body {
		t.Fatalf("the subscriber of %s got %.40q from %q, want %.40q from %q", r.Address(), text(m), got, body, address)
	}
	if err := r.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	return m
}

func storeAll() *fakeStore {
	return &fakeStore{admission: store.Admission{Kind: store.Durable},
		onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
}

// Each router has subscribers of an address and of two patterns that match it. Every link carries each message once.
func TestG05OverlappingPatternsAddNoCopies(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, plain)
		const address, count = "orders.eu.created", 3
		var exact, wildcard []*goamqp.Receiver
		for at := range n {
			exact = append(exact, n.subscribe(t, at, address, 10))
			wildcard = append(wildcard, n.subscribe(t, at, "orders.#", 10), n.subscribe(t, at, "*.*.created", 10))
			n.subscribe(t, at, "orders.*", 10) // does not match
		}
		copies := 0
		for at, r := range n {
			s := sender(t, r, address, nil)
			for i := range count {
				send(t, s, fmt.Sprint(at, i))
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
			if r.uplink != nil {
				hops-- // a publish on the uplink does not count as a copy
			}
			copies += count * (len(exact) + len(wildcard) + hops)
		}
		if got := copiesSent(t, copies, n['a'], n['b'], n['e'], n['f']); got != copies {
			t.Errorf("the routers sent %d copies, want %d", got, copies)
		}
	})
}

func TestWildcardSubscribersGetMatchingMessagesWithTheirAddress(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, plain)
		for _, p := range placements {
			relay := sender(t, n[p[0]], "", nil)
			early := sender(t, n[p[0]], p+".early", &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
			mustSend(t, relay, messageTo(p+".early", "before the subscription"))
			filter := []goamqp.LinkFilter{goamqp.NewSelectorFilter("urgent = TRUE")}
			urgent, err := session(t, n[p[1]]).NewReceiver(background(t), p+".*", &goamqp.ReceiverOptions{Filters: filter})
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

			streamed := string(large(2 << 20))
			mustSend(t, relay, messageTo(p+".large.one", streamed))
			wantFrom(t, all, p+".large.one", streamed)

			for _, rcv := range []*goamqp.Receiver{all, urgent, exact} {
				if err := rcv.Close(background(t)); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

// A wildcard subscriber gets a message in another format unchanged, and one without a body with its address.
func TestWildcardCopyGetsItsAddressOnlyInTheStandardFormat(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, plain)[0]
		sub, pub := dialRaw(t, r, amqp.RoleReceiver, "a.*", 1<<20), dialRaw(t, r, amqp.RoleSender, "a.b", 1<<20)
		eventually(t, "the subscriber is attached", func() bool { return r.fwd.Table.HasWildcardConsumers("a.b") })
		pub.awaitCredit()
		for i, payload := range [][]byte{(&amqp.Message{Value: "opaque"}).Append(nil), (&amqp.Header{Durable: true}).Append(nil)} {
			format := uint32(1-i) << 8
			pub.write(&amqp.Transfer{DeliveryID: amqp.Some(uint32(i)), DeliveryTag: []byte{byte(i)}, MessageFormat: amqp.Some(format)}, payload...)
			_, got := next[*amqp.Transfer](sub)
			if !bytes.HasPrefix(got, payload) || bytes.HasSuffix(got, []byte("a.b")) != (format == 0) {
				t.Errorf("format %#x: got %q for %q", format, got, payload)
			}
		}
	})
}

func TestPatternsMatchOnlyTopicsAndQueues(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := startSmall(t, func() *fakeStore { return &fakeStore{distribution: map[string]store.Distribution{}} }, plain)
		var all []*goamqp.Receiver
		for at := range n {
			all = append(all, n.subscribe(t, at, "#", 10))
		}
		events, s := n.subscribe(t, 'f', "$events.#", 10), sender(t, n['e'], "", nil)
		wantNext := func(address string) {
			t.Helper()
			mustSend(t, s, messageTo(address, "next"))
			for _, rcv := range all {
				wantFrom(t, rcv, address, "next")
			}
		}

		if sent, err := n['a'].Announce("$events.test", payload("event")); !sent || err != nil {
			t.Fatal(sent, err)
		}
		wantFrom(t, events, "$events.test", "event")
		temporary, err := session(t, n['f']).NewReceiver(background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true})
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "edge f is known", func() bool { return n['a'].fwd.Table.ParentOf("f") == "b" })
		mustSend(t, s, messageTo(temporary.Address(), "reply"))
		wantFrom(t, temporary, "", "reply")
		wantNext("jobs")

		distribute := func(d store.Distribution) {
			for _, r := range []*Router{n['a'], n['b']} {
				st := r.store.(*fakeStore)
				st.mu.Lock()
				st.distribution["jobs"] = d
				st.mu.Unlock()
				st.policyChanged()
			}
			for _, r := range []*Router{n['e'], n['f']} {
				eventually(t, "the edge has the policy", func() bool { return r.fwd.Table.HasWildcardConsumers("jobs") != d.Anycast() })
			}
			eventually(t, "the edge has applied it", func() bool { return n['e'].fwd.Table.Find("jobs").Targets().HasWildcards() != d.Anycast() })
		}
		distribute(store.Balanced)
		worker := startWorker(t, receiver(t, n['b'], "jobs", 10), 0)
		reaches(t, n['a'], "jobs", 1)
		mustSend(t, s, messageTo("jobs", "job"))
		eventually(t, "the worker has the job", func() bool { return worker.count() == 1 })
		wantNext("news")
		distribute(store.Multicast)
		wantNext("jobs")
	})
}

// tapStore is a store whose only queue is "work.q".
type tapStore struct{ *fakeStore }

func (tapStore) Admit(address string) store.Admission {
	return store.Admission{Kind: store.Durable, Queue: address == "work.q"}
}

func (s tapStore) AdmitQueue(r store.QueueRequest) store.Admission {
	if a := s.Admit(r.Address); a.Queue {
		return a
	}
	return s.fakeStore.AdmitQueue(r)
}

// Wildcard subscribers get a copy of a queue's message, and never slow the queue down. A receiver of the address itself
// that has not joined the queue yet gets none.
func TestWildcardSubscribersGetQueueCopiesWithoutSlowingTheQueue(t *testing.T) {
	simulate(t, func(t *testing.T) {
		withQueue := func(c *Config) { neverIdle(c); c.LinkCredit, c.Store = smallCredit, tapStore{storeAll()} }
		routers := start(t, withQueue, withQueue)
		n := smallNetwork{'a': routers[0], 'b': routers[1], 'e': startEdge(t, "e", nil, routers[0]), 'f': startEdge(t, "f", nil, routers[1])}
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
			s := sender(t, n[at], "", nil)
			if err := s.Send(background(t), jms("work.refused"), nil); err == nil {
				t.Error("a message for a queue that cannot be created was accepted")
			}
			for _, m := range []*goamqp.Message{jms("work.q"), messageTo("work.q", "plain"), messageTo("work.topic", "last")} {
				mustSend(t, s, m)
				for _, rcv := range taps {
					wantFrom(t, rcv, *m.Properties.To, text(m))
				}
			}
		}
		for _, at := range []byte("abf") {
			links, _, _ := n[at].Links(Filter{Address: "work.q"}, 0, LinkPosition{}, 10)
			for _, l := range links {
				if !l.Publisher() && l.Deliveries > 0 {
					t.Errorf("a topic receiver at %c got %d of the queue's messages", at, l.Deliveries)
				}
			}
		}
		flood(t, sender(t, n['a'], "work.q", nil), 0, 5*smallCredit)()
	})
}

func TestWildcardSubscriberStaysWhenAQueueIsCreated(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := newQueueStore(store.Multicast)
		r := start(t, func(c *Config) { c.Store = st })[0]
		rcv, s := receiver(t, r, "*", 10), sender(t, r, "a", nil)
		exact := receiver(t, r, "a", 10)
		wantDelivered(t, s, rcv, "topic")
		wantFrom(t, exact, "", "topic")
		st.fakeStore.mu.Lock()
		st.distribution["a"] = store.Queue
		st.fakeStore.mu.Unlock()
		r.queueCreated("a")
		eventually(t, "the exact receiver has joined the queue", func() bool { return st.subscribed() == 1 })
		st.policyChanged()
		st.admit(store.Admission{Kind: store.Durable, Queue: true})
		st.fakeStore.mu.Lock()
		st.onPublish = storeAll().onPublish
		st.fakeStore.mu.Unlock()
		wantDelivered(t, s, rcv, "queue")
	})
}

func TestWildcardSubscribersDecideOutcomes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := startSmall(t, func() *fakeStore {
			st := &fakeStore{endToEnd: true, release: map[string]bool{}}
			for _, p := range placements {
				st.release[p+".x"] = true
			}
			return st
		}, plain)
		for _, p := range placements {
			s := sender(t, n[p[0]], p+".x", nil)
			if state := send(t, s, "unrouted"); p[0] == 'a' && !is[*goamqp.StateReleased](state) {
				t.Errorf("%s: got %T without a subscriber, want released", p, state)
			}
			rcv := n.subscribe(t, p[1], p+".*", 10)
			wantDelivered(t, s, rcv, "accepted")
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("rejected")), nil)
			if err == nil {
				err = rcv.RejectMessage(background(t), receive(t, rcv), nil)
			}
			if err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateRejected](state) {
				t.Errorf("%s: got %T, %v, want the subscriber's rejection", p, state, err)
			}
		}
	})
}

func TestG01PartitionedTopicCountsWildcardSubscribers(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &countingStore{fakeStore: fakeStore{admission: store.Admission{Kind: store.Direct, Partitioned: true, Err: errTestNoQuorum}}}
		a := start(t, func(c *Config) { c.Store = st })[0]
		for _, at := range []*Router{a, startEdge(t, "e", nil, a)} {
			s := sender(t, at, at.cfg.Node+".news", nil)
			wantNoQuorum(t, send(t, s, "rejected"))
			wantDelivered(t, s, receiver(t, at, at.cfg.Node+".*", 10), "accepted")
		}
		if n := st.passed.Load(); n != 2 {
			t.Errorf("%d messages were counted as loss, want 2", n)
		}
	})
}

func TestEdgeRejectsBeforeDeliveryToPatterns(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: errTestNoQuorum}, rejectsInOutage: true}
		e := startEdge(t, "e", nil, start(t, withStore(st))[0])
		rcv := receiver(t, e, "#", 10)
		wantNoQuorum(t, send(t, sender(t, e, "a", nil), "rejected"))
		st.admit(store.Admission{})
		wantDelivered(t, sender(t, e, "b", nil), rcv, "accepted")
	})
}

func TestG09WildcardSubscriberSetsThePace(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const total = 5 * smallCredit
		n := startSmall(t, noPolicy, neverIdle)
		for _, p := range placements {
			rcv, s := n.subscribe(t, p[1], p+".*", 1), sender(t, n[p[0]], p+".x", nil)
			send(t, s, strconv.Itoa(0))
			consume(t, rcv, 0, 1)
			wait := flood(t, s, 1, total)
			consume(t, rcv, 1, total)
			wait()
		}
	})
}

// A subscriber whose pattern begins with a wildcard neither slows a publisher down, nor speeds it up at the expense of others.
func TestG15ObserverPacesNothing(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, neverIdle)
		const total = 5 * smallCredit
		for _, p := range placements {
			observer := n.subscribe(t, p[1], "*."+p, 1)
			s := sender(t, n[p[0]], "x."+p, nil)
			send(t, s, "0")
			receive(t, observer)
			flood(t, s, 1, total)()
		}

		n.subscribe(t, 'a', "#", 2*total)
		slow := n.subscribe(t, 'a', "news", 1)
		s := sender(t, n['a'], "news", nil)
		send(t, s, "0")
		consume(t, slow, 0, 1)
		wait := flood(t, s, 1, total)
		consume(t, slow, 1, total)
		wait()
	})
}
