package edge_test

import (
	"fmt"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

// Clients of edges and interior routers all receive each other's messages exactly once.
func TestMulticastReachesEverySubscriberAcrossEdges(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		routers := Start(t, Plain, Plain)
		a, b := routers[0], routers[1]
		e, f := StartEdge(t, "e", nil, a), StartEdge(t, "f", nil, b)
		all := []*Router{a, b, e, f}
		var receivers []*goamqp.Receiver
		for _, r := range all {
			for range 2 {
				receivers = append(receivers, Receiver(t, r, "news", 100))
			}
		}
		Reaches(t, a, "news", 4) // two clients, an edge and a peer
		Reaches(t, b, "news", 4)
		for i, from := range all {
			s := Sender(t, from, "news", nil)
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range receivers {
				m := Receive(t, r)
				if Text(m) != fmt.Sprint(i) {
					t.Errorf("got %s, want %d", Text(m), i)
				}
				if err := r.AcceptMessage(Background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		for _, r := range receivers {
			r.Close(Background(t))
		}
		Reaches(t, a, "news", 0)
		if state := Send(t, Sender(t, e, "news", nil), "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("without subscribers: got %T, want accepted", state)
		}
	})
}

// An edge that loses its parent resends unconfirmed messages to the next one with the same deduplication keys. Direct
// subscribers get no duplicates and publishers see no error.
func TestEdgeFailoverResendsWithSameKeys(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		stores := []*FakeStore{{Admission: store.Admission{Kind: store.Durable}}, {Admission: store.Admission{Kind: store.Durable}}}
		routers := Start(t, WithStore(stores[0]), WithStore(stores[1]))
		a, b := routers[0], routers[1]
		c := NewCutter()
		e := StartEdge(t, "e", c, a, b)
		near, far := Receiver(t, e, "a", 100), Receiver(t, b, "a", 100)
		Reaches(t, a, "a", 2)
		s := Sender(t, e, "a", nil)
		const n = 20
		var receipts []goamqp.SendReceipt
		for i := range n {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
		}
		for _, r := range []*goamqp.Receiver{near, far} {
			for i := range n {
				if m := Receive(t, r); Text(m) != fmt.Sprint(i) {
					t.Errorf("got %s, want %d", Text(m), i)
				} else if err := r.AcceptMessage(Background(t), m); err != nil {
					t.Fatal(err)
				}
			}
		}
		Eventually(t, "the first store has all messages", func() bool { return stores[0].Len() == n })
		for _, p := range stores[0].Published[:5] {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		for _, receipt := range receipts[:5] {
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		c.Set(e, a, true)
		Eventually(t, "the second store has the rest", func() bool { return stores[1].Len() == n-5 })
		for i, p := range stores[1].Published {
			if *p.Key != *stores[0].Published[i+5].Key || string(p.Payload) != string(stores[0].Published[i+5].Payload) {
				t.Errorf("resent message %d differs: %+v", i, p)
			}
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		for _, receipt := range receipts[5:] {
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		for _, p := range stores[0].Published[5:] {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		stores[1].Mu.Lock()
		stores[1].OnPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }
		stores[1].Mu.Unlock()
		if state := Send(t, s, "last"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		for _, r := range []*goamqp.Receiver{near, far} {
			if m := Receive(t, r); Text(m) != "last" {
				t.Errorf("got duplicate %s", Text(m))
			} else if err := r.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// While the parent rejects an address, the edge rejects messages before delivering any local copy.
func TestEdgeRejectsBeforeLocalDelivery(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		limit := amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")
		st := &FakeStore{Admission: store.Admission{Kind: store.Reject, Err: limit}}
		a := Start(t, WithStore(st))[0]
		e := StartEdge(t, "e", nil, a)
		r, s := Receiver(t, e, "a", 10), Sender(t, e, "a", nil)
		refused := func() bool {
			x, ok := Send(t, s, "refused").(*goamqp.StateRejected)
			return ok && x.Error.Condition == goamqp.ErrCondResourceLimitExceeded
		}
		for range 3 {
			if !refused() {
				t.Error("the message was not rejected")
			}
		}
		st.SetAdmission(store.Admission{})
		Eventually(t, "the edge admits the address again", func() bool { return e.Uplink.Admit("a").Kind == store.Durable })
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("taken")), nil)
		if err != nil {
			t.Fatal(err)
		}
		m := Receive(t, r)
		if Text(m) != "taken" {
			t.Errorf("got %s", Text(m))
		}
		if err := r.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
	})
}

// During a failover, an edge withholds messages that could still be rejected and delivers all others at once.
func TestEdgeWithholdsMessagesDuringFailover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &SelectiveStore{Distributions: map[string]store.Distribution{},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		a := Start(t, func(c *router.Config) { c.Store = st })[0]
		c := NewCutter()
		e := BuildEdge(t, "e", c, a)
		e.Uplink.Testing().SetDisconnectTimeout(time.Hour) // the failover lasts for the whole test
		RunEdge(t, e)
		receivers, publishers := map[string]*goamqp.Receiver{}, map[string]*goamqp.Sender{}
		for _, address := range []string{"refused", "kept", "news"} {
			receivers[address], publishers[address] = Receiver(t, e, address, 10), Sender(t, e, address, nil)
			if address == "refused" {
				continue // the edge knows only this address's policy
			}
			receipt, err := publishers[address].SendWithReceipt(Background(t), goamqp.NewMessage([]byte("before")), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := receivers[address].AcceptMessage(Background(t), Receive(t, receivers[address])); err != nil {
				t.Fatal(err)
			}
			if _, err := receipt.Wait(Background(t)); err != nil {
				t.Fatal(err)
			}
		}
		c.Set(e, a, true)
		Eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
		receipts := map[string]goamqp.SendReceipt{}
		for address, s := range publishers {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("local")), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts[address] = receipt
		}
		if err := receivers["news"].AcceptMessage(Background(t), Receive(t, receivers["news"])); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the other messages are withheld", func() bool { return e.Forwarder.Publishers.BlockedRoutes() == 2 })
		for _, address := range []string{"refused", "kept"} {
			if m := receivers[address].Prefetched(); m != nil {
				t.Errorf("%s: a client received %s", address, Text(m))
			}
		}
		c.Set(e, a, false)
		for address, receipt := range receipts {
			if address != "news" {
				if err := receivers[address].AcceptMessage(Background(t), Receive(t, receivers[address])); err != nil {
					t.Fatal(err)
				}
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("%s: got %T, %v, want accepted", address, state, err)
			}
		}
	})
}

// Direct messages that wait for the parent's first admission status are delivered when the parent is lost.
func TestEdgeStopsWaitingForLostParent(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, WithStore(&FakeStore{Admission: store.Admission{Kind: store.Wait}}))[0]
		c := NewCutter()
		e := BuildEdge(t, "e", c, a)
		e.Uplink.Testing().SetDisconnectTimeout(time.Hour)
		RunEdge(t, e)
		r, s := Receiver(t, e, "news", 10), Sender(t, e, "news", nil)
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "it waits", func() bool { return e.Forwarder.Publishers.BlockedRoutes() == 1 })
		c.Set(e, a, true)
		if err := r.AcceptMessage(Background(t), Receive(t, r)); err != nil {
			t.Fatal(err)
		}
		a.Config.Store.(*FakeStore).SetAdmission(store.Admission{})
		c.Set(e, a, false)
		if _, err := receipt.Wait(Background(t)); err != nil {
			t.Error(err)
		}
	})
}

// Request and reply work across edges: each job reaches one consumer, whose outcome reaches the publisher.
func TestRequestsOutcomesAndRepliesCrossEdges(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		policy := func() *FakeStore {
			return &FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Balanced}}
		}
		routers := Start(t, WithStore(policy()), WithStore(policy()))
		e, f := StartEdge(t, "e", nil, routers[0]), StartEdge(t, "f", nil, routers[1])
		worker := Receiver(t, e, "jobs", 10)
		reply := TemporaryReceiver(t, Session(t, f))
		ask := Sender(t, f, "jobs", nil)
		for i := range 3 {
			receipt, err := ask.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			m := Receive(t, worker)
			want := fmt.Sprint(i)
			if Text(m) != want {
				t.Errorf("got %s, want %s", Text(m), want)
			}
			if i == 0 {
				err = worker.RejectMessage(Background(t), m, &goamqp.Error{Condition: "mine", Description: "no"})
			} else {
				err = worker.AcceptMessage(Background(t), m)
			}
			if err != nil {
				t.Fatal(err)
			}
			state, err := receipt.Wait(Background(t))
			if x, ok := state.(*goamqp.StateRejected); err != nil || ok != (i == 0) || (ok && x.Error.Condition != "mine") {
				t.Errorf("job %d: unexpected outcome %T, %v", i, state, err)
			}
			if err := Sender(t, e, reply.Address(), nil).Send(Background(t), goamqp.NewMessage([]byte("answer")),
				&goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
			if m := Receive(t, reply); Text(m) != "answer" {
				t.Errorf("got %s", Text(m))
			}
		}
	})
}

// A durable subscription belongs to the client, not the edge, and is attached again on a new parent.
func TestEdgeResumesItsClientsSubscriptionOnANewParent(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		type joined struct {
			request  store.SubscribeRequest
			consumer store.Consumer
			sub      *FakeSubscription
		}
		joins := make(chan joined, 10)
		st := func() *FakeStore {
			return &FakeStore{OnSubscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
				sub := &FakeSubscription{Consumer: c}
				joins <- joined{r, c, sub}
				return sub
			}}
		}
		routers := Start(t, WithStore(st()), WithStore(st()))
		c := NewCutter()
		e := StartEdge(t, "e", c, routers...)
		done := make(chan *goamqp.Receiver)
		go func() {
			_, r := DurableReceiver(t, e, 10)
			done <- r
		}()
		first := <-joins
		if r := first.request; r.Owner != auth.Anonymous || r.LinkName != "n" || r.ContainerID == "" ||
			r.ContainerID == "e" || r.Source.Address != "a" || len(r.Properties) != 0 {
			t.Errorf("it asks for %+v", r)
		}
		first.consumer.Attached(store.SubscriptionInfo{Source: *first.request.Source,
			Properties: map[amqp.Symbol]any{"posthouse:max-messages": uint64(7)}})
		r := <-done
		if r.Properties()["posthouse:max-messages"] != uint64(7) {
			t.Errorf("link properties = %v, want max-messages 7", r.Properties())
		}
		credit := func(s *FakeSubscription) func() bool {
			return func() bool { s.Mu.Lock(); defer s.Mu.Unlock(); return s.LinkCredit > 0 }
		}
		Eventually(t, "the subscription has credit", credit(first.sub))
		for i := range 4 {
			first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: uint64(i + 1)}, Payload: Payload(fmt.Sprint(i))})
		}
		var got []*goamqp.Message
		for range 4 {
			got = append(got, Receive(t, r))
		}
		if got[0].Header.DeliveryCount != 0 || !got[0].Header.FirstAcquirer {
			t.Errorf("%+v", got[0].Header)
		}
		if err := r.AcceptMessage(Background(t), got[0]); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store has the outcome", func() bool {
			return first.sub.Get(func() string { return fmt.Sprint(first.sub.Outcomes) }) == "[1 amqp.Accepted]"
		})
		first.consumer.Settled([]store.Handle{{Shard: 2, Seq: 1}})
		Eventually(t, "the edge sees the settlement", func() bool { return edgeUnsettled(e) == 3 })
		if err := r.AcceptMessage(Background(t), got[1]); err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the store has the outcome", func() bool {
			return first.sub.Get(func() string { return fmt.Sprint(first.sub.Outcomes) }) == "[1 amqp.Accepted 2 amqp.Accepted]"
		})

		c.Set(e, routers[0], true)
		second := <-joins
		if second.request.LinkName != "n" || second.request.ContainerID != first.request.ContainerID {
			t.Errorf("the edge asks for another subscription: %+v", second.request)
		}
		second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
		Eventually(t, "the subscription has credit", credit(second.sub))
		if n := edgeUnsettled(e); n != 0 {
			t.Errorf("the edge still has %d deliveries of the lost link", n)
		}
		if err := r.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		if how := second.sub.Get(func() string { return second.sub.Detached }); how != fmt.Sprintf("%+v",
			store.DetachInfo{Closed: true, Event: store.LinkDetach}) {
			t.Errorf("got detach %s, want a close", how)
		}
	})
}

func edgeUnsettled(e *Router) (n int) {
	for _, x := range edgeSubscriptions(e) {
		n += x.TestingState().Open
	}
	return n
}

// Large messages stream through edges in both directions.
func TestLargeMessagesPassThroughEdges(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{}
		routers := Start(t, WithStore(st), Plain)
		e, f := StartEdge(t, "e", nil, routers[0]), StartEdge(t, "f", nil, routers[1])
		r := Receiver(t, f, "big", 1)
		Reaches(t, routers[0], "big", 1)
		body := make([]byte, 8<<20)
		body[len(body)-1] = 7
		sent := make(chan error, 1)
		s := Sender(t, e, "big", nil)
		go func() { sent <- s.Send(Background(t), goamqp.NewMessage(body), nil) }()
		m := Receive(t, r)
		if got := m.GetData(); len(got) != len(body) || got[len(got)-1] != 7 {
			t.Errorf("got %d bytes, want %d", len(got), len(body))
		}
		if err := r.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if err := <-sent; err != nil {
			t.Error(err)
		}
	})
}

// A disconnected edge delivers between its own clients, holds messages for addresses known to be stored, and rejects by
// policy. After reconnecting it reports the messages that bypassed the store.
func TestDisconnectedEdgeDeliversHoldsOrRejectsByAddress(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &SelectiveStore{Distributions: map[string]store.Distribution{},
			OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		a := Start(t, func(c *router.Config) { c.Store = st })[0]
		c := NewCutter()
		e, state := BuildEdge(t, "e", c, a), NewFakeEdgeState()
		if err := e.SetEdgeState(state); err != nil {
			t.Fatal(err)
		}
		RunEdge(t, e)
		kept := Sender(t, e, "kept", nil)
		if state := Send(t, kept, "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		Eventually(t, "the edge knows that the address is stored", func() bool { return e.Uplink.Testing().KnowsDurable("kept") })
		r, s, refused := Receiver(t, e, "news", 10), Sender(t, e, "news", nil), Sender(t, e, "refused", nil)
		c.Set(e, a, true)
		Eventually(t, "the edge is disconnected", func() bool { return e.Uplink.Testing().Disconnected() })
		waits, err := kept.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("y")), nil)
		if err != nil {
			t.Fatal(err)
		}
		for range 3 {
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("local")), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.AcceptMessage(Background(t), Receive(t, r)); err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		if state, ok := Send(t, refused, "x").(*goamqp.StateRejected); !ok || state.Error.Info["reason"] != "isolated" {
			t.Errorf("%+v", state)
		}
		c.Set(e, a, false)
		if got := <-state.Reports; fmt.Sprint(got) != "map[news:3]" {
			t.Errorf("reported %v", got)
		}
		if state, err := waits.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
	})
}

// Two hundred edges use one connection each at their parent.
func TestManyEdgesAreServedOverOneConnectionEach(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain)[0]
		const n = 200
		edges, receivers := make([]*Router, n), make([]*goamqp.Receiver, n)
		for i := range edges {
			edges[i] = StartEdge(t, fmt.Sprint("e", i), nil, a)
			receivers[i] = Receiver(t, edges[i], "news", 10)
		}
		Reaches(t, a, "news", n)
		s := Sender(t, edges[n/2], "news", nil)
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		for i, r := range receivers {
			if m := Receive(t, r); Text(m) != "x" {
				t.Errorf("receiver %d got %s, want x", i, Text(m))
			} else if err := r.AcceptMessage(Background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
		if links := ConnectionCount(a); links != n {
			t.Errorf("the parent has %d connections, want one per edge", links)
		}
	})
}

// Waypoint messages and service lookups work between any two routers, including edges.
func TestWaypointsReachEdges(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		type message struct{ at, from, body string }
		heard := make(chan message, 100)
		listen := func(r *Router) {
			r.Network().Receive(func(from string, body []byte) { heard <- message{r.Config.Node, from, string(body)} })
		}
		routers := Build(t, Plain, Plain)
		for _, r := range routers {
			listen(r)
		}
		Run(t, routers)
		for i, name := range []string{"e", "f"} {
			e := BuildEdge(t, name, nil, routers[i])
			listen(e)
			RunEdge(t, e)
			routers = append(routers, e)
		}
		for _, from := range routers {
			for _, to := range routers {
				want := message{to.Config.Node, from.Config.Node, from.Config.Node + " to " + to.Config.Node}
				Eventually(t, want.body, func() bool { return from.Network().Send(to.Config.Node, 1, []byte(want.body)) })
				if got := <-heard; got != want {
					t.Errorf("got %+v, want %+v", got, want)
				}
			}
		}
		routers[1].Network().Advertise("$waypoint/1", 7)
		for _, r := range routers {
			Eventually(t, "the service resolves", func() bool { node, ok := r.Network().Resolve("$waypoint/1"); return ok && node == "b" })
		}
		if up := routers[2].Connected(); !up["a"] || !up["b"] {
			t.Errorf("Connected() = %v, want a and b", up)
		}
	})
}
