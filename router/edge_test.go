package router

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// Policies encodes the store's distributions for edges.
func (s *fakeStore) Policies() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	b, _ := json.Marshal(fakePolicies{Distributions: s.distribution, AllEndToEnd: s.endToEnd, AllReject: s.rejectsInOutage})
	return b
}

// fakePolicies is the decoded form of fakeStore.Policies.
type fakePolicies struct {
	store.NoStore
	Distributions map[string]store.Distribution
	AllEndToEnd   bool
	AllReject     bool
}

func (p fakePolicies) Distribution(address string) store.Distribution {
	return p.Distributions[address]
}
func (p fakePolicies) EndToEnd(string) bool                { return p.AllEndToEnd }
func (p fakePolicies) RejectsInOutage(string) bool         { return p.AllReject }
func (p fakePolicies) Brokered(string) store.BrokerMode    { return "" }
func (p fakePolicies) RejectsIsolated(address string) bool { return address == "refused" }

func decodeFakePolicies(b []byte) (Policies, error) {
	var p fakePolicies
	err := json.Unmarshal(b, &p)
	return p, err
}

// startEdge runs an edge until the test ends. It prefers the first of its parents.
func startEdge(t testing.TB, name string, c *cutter, parents ...*Router) *Router {
	t.Helper()
	r := buildEdge(t, name, c, parents...)
	runEdge(t, r)
	return r
}

func buildEdge(t testing.TB, name string, c *cutter, parents ...*Router) *Router {
	t.Helper()
	return buildEdgeWith(t, name, c, plain, parents...)
}

// buildEdgeWith is buildEdge with a change to the configuration.
func buildEdgeWith(t testing.TB, name string, c *cutter, change func(*Config), parents ...*Router) *Router {
	t.Helper()
	cfg := Config{Node: name, Cluster: "test", Clients: listen(t), StreamThreshold: delivery.MaxInline,
		Edge: &Edge{Incarnation: 1, DecodePolicies: decodeFakePolicies}, Registerer: prometheus.NewRegistry()}
	if c != nil {
		cfg.DialNode = c.dialer(name)
	} else if isSimulated(t) {
		cfg.DialNode = dialPeer
	}
	for _, r := range parents {
		cfg.Edge.Uplinks = append(cfg.Edge.Uplinks, r.cfg.Nodes.Addr().String())
	}
	change(&cfg)
	r, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// runEdge runs an edge until the test ends. It returns when the edge is connected: to its first uplink, unless dialing
// that one fails.
func runEdge(t testing.TB, r *Router) {
	t.Helper()
	// An edge also dials its next uplink if the first one is slow to answer, as it may be on a busy machine.
	held, release := context.WithCancel(context.Background())
	defer release()
	dial := r.cfg.DialNode
	r.cfg.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
		if p.Address != r.cfg.Edge.Uplinks[0] {
			select {
			case <-held.Done():
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}
		nc, err := dial(ctx, p)
		if err != nil {
			release()
		}
		return nc, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := r.Run(ctx); err != nil {
			t.Errorf("run: %v", err)
		}
	})
	t.Cleanup(func() {
		cancel()
		wg.Wait()
		// The uplink answers publishers, and so releases their messages, on goroutines that Run does not wait for.
		if n := r.fwd.Budget.Used(); n != 0 {
			what := fmt.Sprintf("edge %s releases the %d bytes left in its budget", r.cfg.Node, n)
			eventually(t, what, func() bool { return r.fwd.Budget.Used() == 0 })
		}
	})
	eventually(t, "the edge is connected", func() bool { return r.Parent() != "" })
}

func newCutter() *cutter {
	return &cutter{cut: map[[2]string]bool{}, conns: map[[2]string][]net.Conn{}}
}

// Clients of edges and interior routers all receive each other's messages exactly once.
func TestMulticastReachesEverySubscriberAcrossEdges(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain)
		a, b := routers[0], routers[1]
		e, f := startEdge(t, "e", nil, a), startEdge(t, "f", nil, b)
		all := []*Router{a, b, e, f}
		var receivers []*goamqp.Receiver
		for _, r := range all {
			for range 2 {
				receivers = append(receivers, receiver(t, r, "news", 100))
			}
		}
		reaches(t, a, "news", 4) // two clients, an edge and a peer
		reaches(t, b, "news", 4)
		for i, from := range all {
			s := sender(t, from, "news", nil)
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, r := range receivers {
				m := receive(t, r)
				if text(m) != fmt.Sprint(i) {
					t.Errorf("got %s, want %d", text(m), i)
				}
				if err := r.AcceptMessage(background(t), m); err != nil {
					t.Fatal(err)
				}
			}
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		for _, r := range receivers {
			r.Close(background(t))
		}
		reaches(t, a, "news", 0)
		if state := send(t, sender(t, e, "news", nil), "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("without subscribers: got %T, want accepted", state)
		}
	})
}

// An edge that loses its parent resends unconfirmed messages to the next one with the same deduplication keys. Direct
// subscribers get no duplicates and publishers see no error.
func TestEdgeFailoverResendsWithSameKeys(t *testing.T) {
	simulate(t, func(t *testing.T) {
		stores := []*fakeStore{{admission: store.Admission{Kind: store.Durable}}, {admission: store.Admission{Kind: store.Durable}}}
		routers := start(t, withStore(stores[0]), withStore(stores[1]))
		a, b := routers[0], routers[1]
		c := newCutter()
		e := startEdge(t, "e", c, a, b)
		near, far := receiver(t, e, "a", 100), receiver(t, b, "a", 100)
		reaches(t, a, "a", 2)
		s := sender(t, e, "a", nil)
		const n = 20
		var receipts []goamqp.SendReceipt
		for i := range n {
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts = append(receipts, receipt)
		}
		for _, r := range []*goamqp.Receiver{near, far} {
			for i := range n {
				if m := receive(t, r); text(m) != fmt.Sprint(i) {
					t.Errorf("got %s, want %d", text(m), i)
				} else if err := r.AcceptMessage(background(t), m); err != nil {
					t.Fatal(err)
				}
			}
		}
		eventually(t, "the first store has all messages", func() bool { return stores[0].len() == n })
		for _, p := range stores[0].published[:5] {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		for _, receipt := range receipts[:5] {
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		c.set(e, a, true)
		eventually(t, "the second store has the rest", func() bool { return stores[1].len() == n-5 })
		for i, p := range stores[1].published {
			if *p.Key != *stores[0].published[i+5].Key || string(p.Payload) != string(stores[0].published[i+5].Payload) {
				t.Errorf("resent message %d differs: %+v", i, p)
			}
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		for _, receipt := range receipts[5:] {
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		for _, p := range stores[0].published[5:] {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
		stores[1].mu.Lock()
		stores[1].onPublish = func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }
		stores[1].mu.Unlock()
		if state := send(t, s, "last"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		for _, r := range []*goamqp.Receiver{near, far} {
			if m := receive(t, r); text(m) != "last" {
				t.Errorf("got duplicate %s", text(m))
			} else if err := r.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
		}
	})
}

// While the parent rejects an address, the edge rejects messages before delivering any local copy.
func TestEdgeRejectsBeforeLocalDelivery(t *testing.T) {
	simulate(t, func(t *testing.T) {
		limit := amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")
		st := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: limit}}
		a := start(t, withStore(st))[0]
		e := startEdge(t, "e", nil, a)
		r, s := receiver(t, e, "a", 10), sender(t, e, "a", nil)
		refused := func() bool {
			x, ok := send(t, s, "refused").(*goamqp.StateRejected)
			return ok && x.Error.Condition == goamqp.ErrCondResourceLimitExceeded
		}
		for range 3 {
			if !refused() {
				t.Error("the message was not rejected")
			}
		}
		st.admit(store.Admission{})
		eventually(t, "the edge admits the address again", func() bool { return e.store.Admit("a").Kind == store.Durable })
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("taken")), nil)
		if err != nil {
			t.Fatal(err)
		}
		m := receive(t, r)
		if text(m) != "taken" {
			t.Errorf("got %s", text(m))
		}
		if err := r.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
	})
}

// During a failover, an edge withholds messages that could still be rejected and delivers all others at once.
func TestEdgeWithholdsMessagesDuringFailover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &selectiveStore{fakeStore{distribution: map[string]store.Distribution{},
			onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}}
		a := start(t, func(c *Config) { c.Store = st })[0]
		c := newCutter()
		e := buildEdge(t, "e", c, a)
		e.uplink.Testing().SetDisconnectTimeout(time.Hour) // the failover lasts for the whole test
		runEdge(t, e)
		receivers, publishers := map[string]*goamqp.Receiver{}, map[string]*goamqp.Sender{}
		for _, address := range []string{"refused", "kept", "news"} {
			receivers[address], publishers[address] = receiver(t, e, address, 10), sender(t, e, address, nil)
			if address == "refused" {
				continue // the edge knows only this address's policy
			}
			receipt, err := publishers[address].SendWithReceipt(background(t), goamqp.NewMessage([]byte("before")), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := receivers[address].AcceptMessage(background(t), receive(t, receivers[address])); err != nil {
				t.Fatal(err)
			}
			if _, err := receipt.Wait(background(t)); err != nil {
				t.Fatal(err)
			}
		}
		c.set(e, a, true)
		eventually(t, "nobody is above", func() bool { return e.Parent() == "" })
		receipts := map[string]goamqp.SendReceipt{}
		for address, s := range publishers {
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("local")), nil)
			if err != nil {
				t.Fatal(err)
			}
			receipts[address] = receipt
		}
		if err := receivers["news"].AcceptMessage(background(t), receive(t, receivers["news"])); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the other messages are withheld", func() bool { return e.fwd.Publishers.BlockedRoutes() == 2 })
		for _, address := range []string{"refused", "kept"} {
			if m := receivers[address].Prefetched(); m != nil {
				t.Errorf("%s: a client received %s", address, text(m))
			}
		}
		c.set(e, a, false)
		for address, receipt := range receipts {
			if address != "news" {
				if err := receivers[address].AcceptMessage(background(t), receive(t, receivers[address])); err != nil {
					t.Fatal(err)
				}
			}
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
				t.Errorf("%s: got %T, %v, want accepted", address, state, err)
			}
		}
	})
}

// Direct messages that wait for the parent's first admission status are delivered when the parent is lost.
func TestEdgeStopsWaitingForLostParent(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, withStore(&fakeStore{admission: store.Admission{Kind: store.Wait}}))[0]
		c := newCutter()
		e := buildEdge(t, "e", c, a)
		e.uplink.Testing().SetDisconnectTimeout(time.Hour)
		runEdge(t, e)
		r, s := receiver(t, e, "news", 10), sender(t, e, "news", nil)
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "it waits", func() bool { return e.fwd.Publishers.BlockedRoutes() == 1 })
		c.set(e, a, true)
		if err := r.AcceptMessage(background(t), receive(t, r)); err != nil {
			t.Fatal(err)
		}
		a.store.(*fakeStore).admit(store.Admission{})
		c.set(e, a, false)
		if _, err := receipt.Wait(background(t)); err != nil {
			t.Error(err)
		}
	})
}

// Request and reply work across edges: each job reaches one consumer, whose outcome reaches the publisher.
func TestRequestsOutcomesAndRepliesCrossEdges(t *testing.T) {
	simulate(t, func(t *testing.T) {
		policy := func() *fakeStore {
			return &fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced}}
		}
		routers := start(t, withStore(policy()), withStore(policy()))
		e, f := startEdge(t, "e", nil, routers[0]), startEdge(t, "f", nil, routers[1])
		worker := receiver(t, e, "jobs", 10)
		reply := temporaryReceiver(t, session(t, f))
		ask := sender(t, f, "jobs", nil)
		for i := range 3 {
			receipt, err := ask.SendWithReceipt(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			m := receive(t, worker)
			want := fmt.Sprint(i)
			if text(m) != want {
				t.Errorf("got %s, want %s", text(m), want)
			}
			if i == 0 {
				err = worker.RejectMessage(background(t), m, &goamqp.Error{Condition: "mine", Description: "no"})
			} else {
				err = worker.AcceptMessage(background(t), m)
			}
			if err != nil {
				t.Fatal(err)
			}
			state, err := receipt.Wait(background(t))
			if x, ok := state.(*goamqp.StateRejected); err != nil || ok != (i == 0) || (ok && x.Error.Condition != "mine") {
				t.Errorf("job %d: unexpected outcome %T, %v", i, state, err)
			}
			if err := sender(t, e, reply.Address(), nil).Send(background(t), goamqp.NewMessage([]byte("answer")),
				&goamqp.SendOptions{Settled: true}); err != nil {
				t.Fatal(err)
			}
			if m := receive(t, reply); text(m) != "answer" {
				t.Errorf("got %s", text(m))
			}
		}
	})
}

// A durable subscription belongs to the client, not the edge, and is attached again on a new parent.
func TestEdgeResumesItsClientsSubscriptionOnANewParent(t *testing.T) {
	simulate(t, func(t *testing.T) {
		type joined struct {
			request  store.SubscribeRequest
			consumer store.Consumer
			sub      *fakeSubscription
		}
		joins := make(chan joined, 10)
		st := func() *fakeStore {
			return &fakeStore{subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
				sub := &fakeSubscription{consumer: c}
				joins <- joined{r, c, sub}
				return sub
			}}
		}
		routers := start(t, withStore(st()), withStore(st()))
		c := newCutter()
		e := startEdge(t, "e", c, routers...)
		done := make(chan *goamqp.Receiver)
		go func() {
			_, r := durableReceiver(t, e, 10)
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
		credit := func(s *fakeSubscription) func() bool {
			return func() bool { s.mu.Lock(); defer s.mu.Unlock(); return s.credit > 0 }
		}
		eventually(t, "the subscription has credit", credit(first.sub))
		for i := range 4 {
			first.consumer.Deliver(store.Delivery{Handle: store.Handle{Shard: 2, Seq: uint64(i + 1)}, Payload: payload(fmt.Sprint(i))})
		}
		var got []*goamqp.Message
		for range 4 {
			got = append(got, receive(t, r))
		}
		if got[0].Header.DeliveryCount != 0 || !got[0].Header.FirstAcquirer {
			t.Errorf("%+v", got[0].Header)
		}
		if err := r.AcceptMessage(background(t), got[0]); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store has the outcome", func() bool {
			return first.sub.get(func() string { return fmt.Sprint(first.sub.outcomes) }) == "[1 amqp.Accepted]"
		})
		first.consumer.Settled([]store.Handle{{Shard: 2, Seq: 1}})
		eventually(t, "the edge sees the settlement", func() bool { return edgeUnsettled(e) == 3 })
		if err := r.AcceptMessage(background(t), got[1]); err != nil {
			t.Fatal(err)
		}
		eventually(t, "the store has the outcome", func() bool {
			return first.sub.get(func() string { return fmt.Sprint(first.sub.outcomes) }) == "[1 amqp.Accepted 2 amqp.Accepted]"
		})

		c.set(e, routers[0], true)
		second := <-joins
		if second.request.LinkName != "n" || second.request.ContainerID != first.request.ContainerID {
			t.Errorf("the edge asks for another subscription: %+v", second.request)
		}
		second.consumer.Attached(store.SubscriptionInfo{Source: *second.request.Source})
		eventually(t, "the subscription has credit", credit(second.sub))
		if n := edgeUnsettled(e); n != 0 {
			t.Errorf("the edge still has %d deliveries of the lost link", n)
		}
		if err := r.Close(background(t)); err != nil {
			t.Fatal(err)
		}
		if how := second.sub.get(func() string { return second.sub.detached }); how != fmt.Sprintf("%+v",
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
	simulate(t, func(t *testing.T) {
		st := &fakeStore{}
		routers := start(t, withStore(st), plain)
		e, f := startEdge(t, "e", nil, routers[0]), startEdge(t, "f", nil, routers[1])
		r := receiver(t, f, "big", 1)
		reaches(t, routers[0], "big", 1)
		body := make([]byte, 8<<20)
		body[len(body)-1] = 7
		sent := make(chan error, 1)
		s := sender(t, e, "big", nil)
		go func() { sent <- s.Send(background(t), goamqp.NewMessage(body), nil) }()
		m := receive(t, r)
		if got := m.GetData(); len(got) != len(body) || got[len(got)-1] != 7 {
			t.Errorf("got %d bytes, want %d", len(got), len(body))
		}
		if err := r.AcceptMessage(background(t), m); err != nil {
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
	simulate(t, func(t *testing.T) {
		st := &selectiveStore{fakeStore{distribution: map[string]store.Distribution{},
			onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}}
		a := start(t, func(c *Config) { c.Store = st })[0]
		c := newCutter()
		e, state := buildEdge(t, "e", c, a), newFakeEdgeState()
		if err := e.SetEdgeState(state); err != nil {
			t.Fatal(err)
		}
		runEdge(t, e)
		kept := sender(t, e, "kept", nil)
		if state := send(t, kept, "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		eventually(t, "the edge knows that the address is stored", func() bool { return e.uplink.Testing().KnowsDurable("kept") })
		r, s, refused := receiver(t, e, "news", 10), sender(t, e, "news", nil), sender(t, e, "refused", nil)
		c.set(e, a, true)
		eventually(t, "the edge is disconnected", func() bool { return e.uplink.Testing().Disconnected() })
		waits, err := kept.SendWithReceipt(background(t), goamqp.NewMessage([]byte("y")), nil)
		if err != nil {
			t.Fatal(err)
		}
		for range 3 {
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("local")), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.AcceptMessage(background(t), receive(t, r)); err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
				t.Errorf("%T, %v", state, err)
			}
		}
		if state, ok := send(t, refused, "x").(*goamqp.StateRejected); !ok || state.Error.Info["reason"] != "isolated" {
			t.Errorf("%+v", state)
		}
		c.set(e, a, false)
		if got := <-state.reports; fmt.Sprint(got) != "map[news:3]" {
			t.Errorf("reported %v", got)
		}
		if state, err := waits.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
	})
}

// A selectiveStore stores only messages for the address "kept".
type selectiveStore struct {
	fakeStore
}

func (s *selectiveStore) Admit(address string) store.Admission {
	if address == "kept" {
		return store.Admission{Kind: store.Durable}
	}
	return store.Admission{}
}

// Two hundred edges use one connection each at their parent.
func TestManyEdgesAreServedOverOneConnectionEach(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, plain)[0]
		const n = 200
		edges, receivers := make([]*Router, n), make([]*goamqp.Receiver, n)
		for i := range edges {
			edges[i] = startEdge(t, fmt.Sprint("e", i), nil, a)
			receivers[i] = receiver(t, edges[i], "news", 10)
		}
		reaches(t, a, "news", n)
		s := sender(t, edges[n/2], "news", nil)
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		for i, r := range receivers {
			if m := receive(t, r); text(m) != "x" {
				t.Errorf("receiver %d got %s, want x", i, text(m))
			} else if err := r.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
		}
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
		if links := len(a.connections.from(0)); links != n {
			t.Errorf("the parent has %d connections, want one per edge", links)
		}
	})
}

// Waypoint messages and service lookups work between any two routers, including edges.
func TestWaypointsReachEdges(t *testing.T) {
	simulate(t, func(t *testing.T) {
		type message struct{ at, from, body string }
		heard := make(chan message, 100)
		listen := func(r *Router) {
			r.Network().Receive(func(from string, body []byte) { heard <- message{r.cfg.Node, from, string(body)} })
		}
		routers := build(t, plain, plain)
		for _, r := range routers {
			listen(r)
		}
		run(t, routers)
		for i, name := range []string{"e", "f"} {
			e := buildEdge(t, name, nil, routers[i])
			listen(e)
			runEdge(t, e)
			routers = append(routers, e)
		}
		for _, from := range routers {
			for _, to := range routers {
				want := message{to.cfg.Node, from.cfg.Node, from.cfg.Node + " to " + to.cfg.Node}
				eventually(t, want.body, func() bool { return from.Network().Send(to.cfg.Node, 1, []byte(want.body)) })
				if got := <-heard; got != want {
					t.Errorf("got %+v, want %+v", got, want)
				}
			}
		}
		routers[1].Network().Advertise("$waypoint/1", 7)
		for _, r := range routers {
			eventually(t, "the service resolves", func() bool { node, ok := r.Network().Resolve("$waypoint/1"); return ok && node == "b" })
		}
		if up := routers[2].Connected(); !up["a"] || !up["b"] {
			t.Errorf("Connected() = %v, want a and b", up)
		}
	})
}
