package forward_test

import (
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// placements pairs a publisher's router with a subscriber's. Edge e is connected to a, and edge f to b.
var placements = []string{"aa", "ab", "af", "ee", "ea", "ef"}

// smallNetwork starts routers a and b and edges e and f with small windows.
type smallNetwork map[byte]*Router

const (
	smallCredit = 20
	smallBuffer = 8
)

func startSmall(t *testing.T, st func() *FakeStore, change func(*router.Config)) smallNetwork {
	t.Helper()
	small := func(c *router.Config) {
		c.LinkCredit, c.SubscriberWindow = smallCredit, router.Window{Copies: smallBuffer, Bytes: 1 << 20, Timeout: time.Minute}
		change(c)
	}
	interior := func(c *router.Config) { small(c); c.Store = st() }
	routers := Start(t, interior, interior)
	n := smallNetwork{'a': routers[0], 'b': routers[1]}
	for i, name := range []byte("ef") {
		e := BuildEdgeWith(t, string(name), nil, small, routers[i])
		RunEdge(t, e)
		n[name] = e
	}
	return n
}

func noPolicy() *FakeStore { return &FakeStore{} }

// subscribe attaches a receiver and waits until its interest has reached both interior routers.
func (n smallNetwork) subscribe(t *testing.T, at byte, address string, credit int32) *goamqp.Receiver {
	t.Helper()
	rcv := Receiver(t, n[at], address, credit)
	n.routed(t, at, address)
	return rcv
}

func (n smallNetwork) routed(t *testing.T, at byte, address string) {
	t.Helper()
	parent, other := n['a'], n['b']
	if at == 'b' || at == 'f' {
		parent, other = other, parent
	}
	Eventually(t, "the subscriber is known", func() bool {
		local, remote := parent.Forwarder.Table.Find(address), other.Forwarder.Table.Find(address)
		if local == nil || remote == nil {
			return false
		}
		here, there := local.Targets(), remote.Targets()
		hasEdge := slices.ContainsFunc(here.Edges, func(edge *neighbor.Link) bool { return edge.Node == string(at) })
		hasConsumer := local.Balancer() != nil && local.HasConsumers() // an edge's anycast consumer is a link at its parent
		leaves := !there.Audience().IsEmpty() || len(there.Peers)+len(there.Edges) > 0
		return (n[at] == parent || hasEdge || hasConsumer) && leaves
	})
}

func (n smallNetwork) dropped(t *testing.T) (sum float64) {
	for _, r := range n {
		for _, cause := range []string{"window", "time", "memory", "no-path", "share"} {
			sum += Metric(t, r, "dropped_total", cause)
		}
	}
	return sum
}

// flood publishes the messages numbered from to to-1 as fast as credit allows. wait checks that all were accepted.
func flood(t *testing.T, s *goamqp.Sender, from, to int) (wait func()) {
	ctx := Background(t)
	var wg sync.WaitGroup
	wg.Go(func() {
		var receipts []goamqp.SendReceipt
		for i := from; i < to; i++ {
			receipt, err := s.SendWithReceipt(ctx, goamqp.NewMessage([]byte(strconv.Itoa(i))), nil)
			if err != nil {
				t.Errorf("message %d: %v", i, err)
				return
			}
			receipts = append(receipts, receipt)
		}
		for i, receipt := range receipts {
			if state, err := receipt.Wait(ctx); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("message %d: %T, %v", from+i, state, err)
				return
			}
		}
	})
	return wg.Wait
}

func TestG09IdleSubscriberNeverBlocksAPublisher(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, Plain)
		const prefetch, total = 5, 5 * smallCredit
		var waits []func()
		var receivers []*goamqp.Receiver
		for _, p := range placements {
			receivers = append(receivers, n.subscribe(t, p[1], p, prefetch))
			Eventually(t, "the subscriber has credit", func() bool { return LinkOn(t, n[p[1]], p).Credit == prefetch })
			waits = append(waits, flood(t, Sender(t, n[p[0]], p, nil), 0, total))
		}
		for _, wait := range waits {
			wait()
		}
		want := float64(len(placements) * (total - prefetch - smallBuffer))
		Eventually(t, "the excess is counted", func() bool { return n.dropped(t) == want })
		for _, rcv := range receivers {
			Consume(t, rcv, 0, prefetch+smallBuffer)
		}
	})
}

// The publisher's node may not know yet that the last subscriber at another node has closed.
func TestG09ClosedSubscriberNeverFailsAPublisher(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain, Plain)[0]
		a.Forwarder.Table.SetRemoteInterest("b", "news", 1)
		Reaches(t, a, "news", 1)
		if state := Send(t, Sender(t, a, "news", nil), "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("the publisher got %T", state)
		}
	})
}

func TestG09FastestSubscriberLosesNothing(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		const total = 10 * smallCredit
		n := startSmall(t, noPolicy, NeverIdle)
		for _, p := range placements {
			rcv, s := n.subscribe(t, p[1], p, 1), Sender(t, n[p[0]], p, nil)
			Send(t, s, "0")
			Consume(t, rcv, 0, 1)
			wait := flood(t, s, 1, total)
			Consume(t, rcv, 1, total)
			wait()
		}
		if got := n.dropped(t); got != 0 {
			t.Errorf("%v copies were dropped", got)
		}
	})
}

// A subscriber that counts as active but takes nothing does not stop a faster one, wherever the two are, and its buffer
// stays bounded.
func TestG09CreditFollowsTheFastestSubscriber(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, NeverIdle)
		const total = 10 * smallCredit
		for _, p := range []string{"aaa", "aab", "aba", "abf", "afb", "eea", "eae"} { // publisher, fast, slow
			slow, s := n.subscribe(t, p[2], p, 1), Sender(t, n[p[0]], p, nil)
			Send(t, s, "0")
			Receive(t, slow)
			fast := n.subscribe(t, p[1], p, 2*total)
			Eventually(t, "the fast subscriber has credit", func() bool {
				links, _, _ := n[p[1]].Links(router.Filter{Address: p}, 0, router.LinkPosition{}, 10)
				for _, l := range links {
					if l.Credit == 2*total {
						return true
					}
				}
				return false
			})
			before := n.dropped(t)
			for i := 1; i < total; i++ {
				Send(t, s, strconv.Itoa(i))
				Consume(t, fast, i, i+1)
			}
			Eventually(t, "the slow subscriber's excess is dropped: "+p, func() bool {
				n[p[2]].Forwarder.Tick(time.Now())
				return n.dropped(t)-before >= total-1-smallBuffer-smallCredit
			})
		}
	})
}

// A slow non-durable subscriber does not throttle a topic that stores its messages.
func TestG15StoredTopicIsNotPaced(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, storeAll, NeverIdle)
		for _, p := range placements {
			slow := n.subscribe(t, p[1], p, 1)
			s := Sender(t, n[p[0]], p, nil)
			Send(t, s, "0")
			Receive(t, slow)
			flood(t, s, 1, 5*smallCredit)()
		}
	})
}

// A publisher that ignores outcomes cannot fill the node's memory with paced messages.
func TestG07PacedBytesAreBounded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, func(c *router.Config) {
			NeverIdle(c)
			c.SubscriberWindow = router.Window{Copies: 1000, Bytes: 64 << 10, Timeout: 10 * time.Second}
		})[0]
		rcv, s := Receiver(t, r, "a", 1), Sender(t, r, "a", nil)
		Send(t, s, "0")
		first := Receive(t, rcv)
		const total = 8
		for range total {
			m := goamqp.NewMessage(make([]byte, 40<<10))
			if err := s.Send(Background(t), m, &goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
		}
		session := anyPublisher(r).Link.Session()
		Eventually(t, "the session is throttled", session.Backpressured)
		for m, i := first, 0; i < total; i++ {
			if err := rcv.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			m = Receive(t, rcv)
		}
		Eventually(t, "the session is open again", func() bool { return !session.Backpressured() })
	})
}

// A responder with one anonymous link serves a client while another client's temporary queue is stalled.
func TestG09StalledTemporaryQueueBlocksNoOtherReplies(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, Plain)
		const total = smallBuffer
		for _, p := range placements {
			stalled, err := Session(t, n[p[1]]).NewReceiver(Background(t), "", &goamqp.ReceiverOptions{DynamicAddress: true, Credit: -1})
			if err != nil {
				t.Fatal(err)
			}
			healthy := TemporaryReceiver(t, Session(t, n[p[1]]))
			Eventually(t, "edge f is known", func() bool { return n['a'].Forwarder.Table.ParentOf("f") == "b" })
			responder := Sender(t, n[p[0]], "", nil)
			for i := range total + smallCredit {
				for _, address := range []string{stalled.Address(), healthy.Address()} {
					receipt, err := responder.SendWithReceipt(Background(t), AddressedTo(address, strconv.Itoa(i)), nil)
					if err != nil {
						t.Fatal(err)
					}
					if address == healthy.Address() || i < total {
						WantAllAccepted(t, []goamqp.SendReceipt{receipt})
						continue
					}
					state, err := receipt.Wait(Background(t))
					if r, ok := state.(*goamqp.StateRejected); !ok || r.Error.Info["reason"] != "limit" {
						t.Fatalf("%v: a reply to the full queue got %#v, %v; want a rejection", p, state, err)
					}
				}
				Consume(t, healthy, i, i+1)
			}
			if err := stalled.IssueCredit(1); err != nil {
				t.Fatal(err)
			}
			Consume(t, stalled, 0, 1)
		}
		if got, want := n.dropped(t), float64(len(placements)*smallCredit); got != want {
			t.Errorf("%v replies were dropped, want %v", got, want)
		}
	})
}

// A temporary queue keeps messages before its first consumer attaches, and between consumers.
func TestTemporaryQueueBuffersWithoutAConsumer(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		ses := Session(t, routers[0])
		creator, err := ses.NewSender(Background(t), "", &goamqp.SenderOptions{DynamicAddress: true}) // as Qpid JMS does
		if err != nil {
			t.Fatal(err)
		}
		flood(t, Sender(t, routers[1], creator.Address(), nil), 0, 10)()
		if _, err := ses.NewReceiver(Background(t), creator.Address(), &goamqp.ReceiverOptions{MaxMessageSize: 1}); err != nil {
			t.Fatal(err) // it can take none of the messages, and must not destroy them
		}
		for i := range 10 {
			rcv, err := ses.NewReceiver(Background(t), creator.Address(), &goamqp.ReceiverOptions{Credit: 3})
			if err != nil {
				t.Fatal(err)
			}
			m := Receive(t, rcv)
			if Text(m) != strconv.Itoa(i) || (i == 1 && (m.Header == nil || m.Header.DeliveryCount != 1)) {
				t.Fatalf("consumer %d got message %s with header %+v", i, Text(m), m.Header)
			}
			if i == 0 {
				Receive(t, rcv) // and never settles it
			}
			if err := rcv.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
			if err := rcv.Close(Background(t)); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// 2.6.12: a delivery that its sender settles returns its credit, and the consumer is notified.
func TestSenderSettlesItsOwnDeliveries(t *testing.T) {
	for name, st := range map[string]func() *FakeStore{
		"balanced": func() *FakeStore {
			return &FakeStore{Distributions: map[string]store.Distribution{"a": store.Balanced}}
		},
		"end-to-end": func() *FakeStore { return &FakeStore{IsEndToEnd: true} },
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			n := startSmall(t, st, Plain)
			for _, p := range placements {
				consumer := DialRaw(t, n[p[1]], amqp.RoleReceiver, "a", 1000)
				consumer.Write(&amqp.Flow{
					NextIncomingID: amqp.Some(uint32(0)), IncomingWindow: 1000, OutgoingWindow: 1000,
					Handle: amqp.Some(uint32(0)), DeliveryCount: amqp.Some(uint32(0)), LinkCredit: amqp.Some(uint32(1000)),
				})
				n.routed(t, p[1], "a")
				l := RawSender(t, DialClient(t, n[p[0]]), "a", amqp.SenderMixed)
				for i := range 2 * smallCredit {
					ref := sendRaw(t, l, Payload(fmt.Sprint(i)))
					transfer, _ := NextFrame[*amqp.Transfer](consumer)
					l.Link.Forget(ref, []amqp.DeliveryState{amqp.Released{}, nil}[i%2], nil)
					if d, _ := NextFrame[*amqp.Disposition](consumer); !d.Settled || d.First != transfer.DeliveryID.Value {
						t.Fatalf("%s: the consumer got %+v for delivery %d", p, d, transfer.DeliveryID.Value)
					}
				}
				l.Link.Conn().Abort()
				consumer.Nc.Close()
				for _, r := range n {
					Reaches(t, r, "a", 0)
				}
			}
		})
	}
	for name, admission := range map[string]store.AdmissionKind{"not yet stored": store.Durable, "withheld": store.Wait} {
		SimulateSubtest(t, name, func(t *testing.T) {
			s := newManualStore()
			s.Admission.Kind = admission
			r := Start(t, func(c *router.Config) { c.Store, c.LinkCredit = s, 1 })[0]
			l := RawSender(t, DialClient(t, r), "a", amqp.SenderMixed)
			for i := range 3 {
				ref := sendRaw(t, l, Payload(fmt.Sprint(i)))
				Eventually(t, "the message has arrived", func() bool { return Metric(t, r, "published_total") == float64(i+1) })
				l.Link.Forget(ref, amqp.Released{}, nil)
				if admission == store.Durable {
					defer WaitFor(t, s.receipts, "the message").Done(store.Result{Kind: store.Unknown})
				}
			}
		})
	}
}

// A presettled message returns its credit before the other router has answered. That does not mean that it has no receiver.
func TestPresettledMessageForAnotherRouterIsNotUnrouted(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		n := startSmall(t, noPolicy, Plain)
		for _, p := range placements {
			rcv := n.subscribe(t, p[1], p, smallBuffer)
			s := Sender(t, n[p[0]], p, &goamqp.SenderOptions{SettlementMode: goamqp.SenderSettleModeSettled.Ptr()})
			for i := range smallBuffer {
				if err := s.Send(Background(t), goamqp.NewMessage([]byte(strconv.Itoa(i))), nil); err != nil {
					t.Fatal(err)
				}
			}
			Consume(t, rcv, 0, smallBuffer)
			if got := Metric(t, n[p[0]], "unrouted_total"); got != 0 {
				t.Fatalf("from %c to %c, %v messages count as unrouted", p[0], p[1], got)
			}
		}
	})
}
