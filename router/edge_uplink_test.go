package router

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/edge"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// A node that stops lets its edges go before its store is closed, which would refuse what they publish.
func TestEdgesLeaveBeforeTheStoreIsClosed(t *testing.T) {
	kept := func() *fakeStore {
		return &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
	}
	a := build(t, plain)[0]
	b := start(t, func(c *Config) { c.Node, c.Store = "b", kept() })[0]
	a.SetStore(kept(), func() {
		if n := a.edges.TestingLen(); n != 0 {
			t.Errorf("%d edges are still there", n)
		}
	})
	ctx, stop := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := a.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(func() { stop(); wg.Wait() })
	e := startEdge(t, "e", nil, a, b)
	s := sender(t, e, "a", nil)
	for i := range 100 {
		if i == 50 {
			stop()
		}
		if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("%d: %T", i, state)
		}
	}
	wg.Wait()
}

// A consumer may take his time: his word counts however late it comes. What nobody takes goes back after a while.
func TestAnEdgeWaitsForConsumers(t *testing.T) {
	a := start(t, withStore(&fakeStore{distribution: map[string]store.Distribution{"jobs": store.Balanced}}))[0]
	e := startEdge(t, "e", nil, a)
	worker := receiver(t, a, "jobs", 1)
	s := sender(t, e, "jobs", nil)
	receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("long")), nil)
	if err != nil {
		t.Fatal(err)
	}
	m := receive(t, worker)
	e.uplink.Tick(time.Now().Add(time.Hour))
	if err := worker.AcceptMessage(background(t), m); err != nil {
		t.Fatal(err)
	}
	if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
		t.Errorf("%T, %v", state, err)
	}
	if err := worker.Close(background(t)); err != nil {
		t.Fatal(err)
	}
	for range 10 { // the node above takes some of these, and gives them back itself
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("nobody's")), nil)
		if err != nil {
			t.Fatal(err)
		}
		answered := make(chan struct{})
		go func() {
			defer close(answered)
			if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateReleased](state) {
				t.Errorf("%+v, %v", state, err)
			}
		}()
		for waits := true; waits; {
			select {
			case <-answered:
				waits = false
			case <-time.After(10 * time.Millisecond):
				// Advancing the clock also closes an idle link. Wait for the next one: a message that has had no link
				// for an hour is rejected.
				if linkUp(e, "jobs") != nil {
					e.uplink.Tick(time.Now().Add(time.Hour))
				}
			}
		}
	}
}

// What one node above has refused another one may take.
func TestARefusalIsThatOfANode(t *testing.T) {
	refusing := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}}
	routers := start(t, withStore(refusing), plain)
	c := newCutter()
	e := startEdge(t, "e", c, routers...)
	s := sender(t, e, "a", nil)
	eventually(t, "the edge refuses it", func() bool {
		return is[*goamqp.StateRejected](send(t, s, "x")) && e.store.Admit("a").Kind == store.Reject
	})
	c.set(e, routers[0], true)
	eventually(t, "the edge is below another", func() bool { return e.Parent() == "b" })
	if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
		t.Errorf("%T", state)
	}
}

// What a node above may have kept is not refused because the next one takes nothing.
func TestWhatMayBeKeptIsNotRefused(t *testing.T) {
	st := &fakeStore{admission: store.Admission{Kind: store.Durable}}
	routers := start(t, withStore(st), func(c *Config) { c.MaxLinks = 1 })
	receiver(t, routers[1], "other", 1) // has the only place there
	c := newCutter()
	e := startEdge(t, "e", c, routers...)
	receipt, err := sender(t, e, "a", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
	if err != nil {
		t.Fatal(err)
	}
	eventually(t, "the edge knows that it is kept", func() bool { return st.len() == 1 && e.uplink.Testing().KnowsDurable("a") })
	c.set(e, routers[0], true)
	var lost *goamqp.LinkError
	if state, err := receipt.Wait(background(t)); !errors.As(err, &lost) {
		t.Errorf("%T, %v", state, err)
	}
	st.published[0].Receipt.Done(store.Result{Kind: store.Committed})
}

// A large message has a link of its own. When that ends the edge still hears that the address is not refused any more.
func TestARefusalIsTakenBack(t *testing.T) {
	st := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}}
	a := start(t, withStore(st))[0]
	e := startEdge(t, "e", nil, a)
	small, big := sender(t, e, "a", nil), sender(t, e, "a", nil)
	st.admit(store.Admission{})
	if state := send(t, small, "x"); !is[*goamqp.StateAccepted](state) {
		t.Fatalf("%T", state)
	}
	st.admit(store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
	if state := send(t, big, string(make([]byte, 3<<20))); !is[*goamqp.StateRejected](state) {
		t.Errorf("a large message was answered %T", state)
	}
	eventually(t, "the edge refuses it", func() bool { return e.store.Admit("a").Kind == store.Reject })
	eventually(t, "the large one's link is gone", func() bool {
		return len(a.fwd.Testing().Publishers()) == 1
	})
	st.admit(store.Admission{})
	eventually(t, "the edge hears of it", func() bool { return e.store.Admit("a").Kind == store.Durable })
}

// gate is a connection that can be made to write nothing more.
type gate struct {
	net.Conn
	mu      *sync.Mutex
	blocked *atomic.Int32 // writes that are waiting for mu
}

func (g gate) Write(b []byte) (int, error) {
	g.blocked.Add(1)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.blocked.Add(-1)
	return g.Conn.Write(b)
}

// What has not gone out when a connection is lost has met nobody, and goes to everybody by the next one.
func TestWhatWasNotSentIsNotSentAgain(t *testing.T) {
	routers := start(t, plain, plain)
	a, b := routers[0], routers[1]
	var writing sync.Mutex
	var blocked atomic.Int32
	c := newCutter()
	e := buildEdge(t, "e", c, a, b)
	dial := e.cfg.DialNode
	e.cfg.DialNode = func(ctx context.Context, p Peer) (net.Conn, error) {
		nc, err := dial(ctx, p)
		if err == nil && p.Address == a.cfg.Nodes.Addr().String() {
			nc = gate{nc, &writing, &blocked}
		}
		return nc, err
	}
	runEdge(t, e)
	r := receiver(t, b, "news", 100)
	reaches(t, a, "news", 1)
	s := sender(t, e, "news", nil)
	receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte("first")), nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := r.AcceptMessage(background(t), receive(t, r)); err != nil {
		t.Fatal(err)
	}
	if _, err := receipt.Wait(background(t)); err != nil {
		t.Fatal(err)
	}
	writing.Lock()
	const n = 50
	var receipts []goamqp.SendReceipt
	for i := range n {
		receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
		if err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, receipt)
		if i == 0 {
			eventually(t, "the writer is blocked", func() bool { return blocked.Load() > 0 })
		}
	}
	eventually(t, "all are on their way", func() bool { return waitsUp(e, "news") == n })
	c.set(e, a, true)
	writing.Unlock()
	go func() {
		for range n {
			if m, err := r.Receive(background(t), nil); err != nil || r.AcceptMessage(background(t), m) != nil {
				return
			}
		}
	}()
	modified := 0
	for _, receipt := range receipts {
		state, err := receipt.Wait(background(t))
		if is[*goamqp.StateModified](state) {
			modified++
			continue
		}
		if err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
	}
	if modified > 1 {
		t.Errorf("%d have no outcome that is known", modified)
	}
}

// waitsUp is how many messages to an address an edge has given to the node above, which has not answered.
func waitsUp(e *Router, address string) int { return e.uplink.Testing().Publishers()[address].InFlight }

// An edge that goes to another node because that is better, or because the one above it stops, leaves nothing behind: each publisher has his answer.
func TestAnEdgeGoesInOrder(t *testing.T) {
	routers := build(t, plain, plain)
	a, b := routers[0], routers[1]
	ctx, stop := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	t.Cleanup(func() { stop(); wg.Wait() })
	wg.Go(func() {
		if err := a.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	other, stopOther := context.WithCancel(context.Background())
	t.Cleanup(stopOther)
	wg.Go(func() {
		if err := b.Run(other); err != nil {
			t.Error(err)
		}
	})
	c := newCutter()
	e := buildEdge(t, "e", c, a, b)
	e.uplink.Testing().SetFailbackInterval(100 * time.Millisecond)
	c.set(e, a, true)
	runEdge(t, e)
	isBelow := func(name string) func() bool { return func() bool { return e.Parent() == name } }
	eventually(t, "the edge is below b", isBelow("b"))
	r := receiver(t, b, "news", 1000)
	reaches(t, a, "news", 1)
	s := sender(t, e, "news", nil)
	var sending sync.WaitGroup
	ended := make(chan struct{})
	sending.Go(func() {
		for {
			m, err := r.Receive(other, nil)
			if err != nil || r.AcceptMessage(other, m) != nil {
				return
			}
		}
	})
	var publishing sync.WaitGroup
	for range 20 {
		publishing.Go(func() {
			for {
				select {
				case <-ended:
					return
				default:
				}
				receipt, err := s.SendWithReceipt(other, goamqp.NewMessage([]byte("x")), nil)
				if err != nil {
					t.Error(err)
					return
				}
				if state, err := receipt.Wait(other); err != nil || !is[*goamqp.StateAccepted](state) {
					t.Errorf("%T, %v", state, err)
				}
			}
		})
	}
	c.set(e, a, false)
	eventually(t, "the edge is below a, which it prefers", isBelow("a"))
	stop()
	eventually(t, "the edge is below b again", isBelow("b"))
	close(ended)
	publishing.Wait()
	stopOther()
	sending.Wait()
}

// A node that is cut off from the cluster is of less use to an edge than one that is not, and while there is no other the edge says that it is cut off as well.
func TestAnEdgeLeavesWhoIsCutOff(t *testing.T) {
	mostlyWaits(t)
	stores := []*fakeStore{{}, {}}
	routers := start(t, withStore(stores[0]), withStore(stores[1]))
	e := buildEdge(t, "e", nil, routers...)
	e.uplink.Testing().SetFailbackInterval(50 * time.Millisecond)
	runEdge(t, e)
	isBelow := func(name string, alone bool) {
		t.Helper()
		eventually(t, fmt.Sprintf("the edge is below %s, and cut off: %t", name, alone), func() bool { return e.Parent() == name && !e.PartitionedSince().IsZero() == alone })
	}
	isBelow("a", false)
	stores[0].partitioned.Store(true)
	isBelow("b", false)
	stores[1].partitioned.Store(true)
	isBelow("a", true) // as it would rather be, since neither is better
	if since := time.Since(e.PartitionedSince()); since < time.Minute || since > time.Minute+testTimeout {
		t.Errorf("it is cut off for %v", since)
	}
	stores[1].partitioned.Store(false)
	isBelow("b", false)
	stores[0].partitioned.Store(false)
	isBelow("a", false)
}

// Whoever has given an edge a wrong connector finds in its log what is wrong with it, once.
func TestAnEdgeSaysWhyItHasNoNode(t *testing.T) {
	mostlyWaits(t)
	a := start(t, plain)[0]
	const unused = "127.0.0.1:1" // not an ephemeral port, which another test's listener could be given
	for name, x := range map[string]struct{ address, cluster, want string }{
		"nobody there":      {unused, "test", "connection refused"},
		"a port of clients": {a.cfg.Clients.Addr().String(), "test", "error="},
		"another cluster":   {a.cfg.Nodes.Addr().String(), "other", "of cluster"},
	} {
		t.Run(name, func(t *testing.T) {
			mostlyWaits(t)
			var log logged
			e, err := New(Config{Node: "e", Cluster: x.cluster, Clients: listen(t), Edge: &Edge{Uplinks: []string{x.address}, DecodePolicies: readPolicies}, Logger: slog.New(slog.NewTextHandler(&log, nil))})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithCancel(context.Background())
			var running sync.WaitGroup
			defer running.Wait()
			defer cancel()
			running.Go(func() { _ = e.Run(ctx) })
			eventually(t, "it is cut off", func() bool { return strings.Contains(log.text(), "edge is disconnected") }) // by then it has tried often
			if n := strings.Count(log.text(), "cannot connect to interior router"); n != 1 || !strings.Contains(log.text(), x.want) || strings.Contains(log.text(), "ERROR") {
				t.Errorf("it says so %d times:\n%s", n, log.text())
			}
		})
	}
}

// Clients that take all places at a node do not keep edges out.
func TestEdgesNeedNoPlace(t *testing.T) {
	a := start(t, func(c *Config) { c.MaxConnections = 1 })[0]
	s := sender(t, a, "news", nil)
	r := receiver(t, startEdge(t, "e", nil, a), "news", 1)
	reaches(t, a, "news", 1)
	if err := s.Send(background(t), goamqp.NewMessage([]byte("x")), &goamqp.SendOptions{Settled: true}); err != nil {
		t.Fatal(err)
	}
	if m := receive(t, r); text(m) != "x" {
		t.Errorf("got %s", text(m))
	}
}

// When the node above can't say what became of a message it is asked again, or the next one: the publisher hears of it only if nobody ever knows.
func TestAnEdgeAsksAgain(t *testing.T) {
	mostlyWaits(t)
	var asked atomic.Int64
	st := &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
		if asked.Add(1) < 3 {
			p.Receipt.Done(store.Result{Kind: store.Unknown})
		} else {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
	}}
	e := startEdge(t, "e", nil, start(t, withStore(st))[0])
	if state := send(t, sender(t, e, "a", nil), "x"); !is[*goamqp.StateAccepted](state) {
		t.Errorf("%T", state)
	}
	if a, b := st.published[0].Key, st.published[2].Key; *a != *b {
		t.Errorf("it is asked for %v, and then for %v", a, b)
	}
}

// Who answers requests publishes to an address for each: such links do not stay for long where there are many.
func TestLinksOfManyAddressesGoSoon(t *testing.T) {
	e := startEdge(t, "e", nil, start(t, plain)[0])
	after := func(addresses int) int {
		for i := range addresses {
			e.uplink.Testing().AddPublisher(fmt.Sprint(i))
		}
		e.uplink.Tick(time.Now().Add(edge.TestingIdleTimeoutMany + time.Second))
		return len(e.uplink.Testing().Publishers())
	}
	if n := after(10); n != 10 {
		t.Errorf("%d of a few are left", n)
	}
	if n := after(edge.TestingManyPublishers + 10); n != 0 {
		t.Errorf("%d of many are left", n)
	}
}

// When the session ends in which an edge has nearly all of its links, it makes a new connection, and publishers notice nothing.
func TestAnEdgeWhoseSessionEnds(t *testing.T) {
	a := start(t, plain)[0]
	e := startEdge(t, "e", nil, a)
	s := sender(t, e, "news", nil)
	if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
		t.Fatalf("%T", state)
	}
	before := e.uplink.Testing().ConnID()
	a.edges.TestingConn("e").Queue().Link.Session().End(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "enough"))
	eventually(t, "it has another connection", func() bool { now := e.uplink.Testing().ConnID(); return now != "" && now != before })
	if state := send(t, s, "y"); !is[*goamqp.StateAccepted](state) {
		t.Errorf("%T", state)
	}
}

// A node above that has no memory for links refuses all that an edge asks for at once, and nothing else ends. When there is room they are made.
func TestANodeAboveWithoutRoomForLinks(t *testing.T) {
	a := start(t, func(c *Config) { c.Memory = 32 << 20 })[0]
	e := startEdge(t, "e", nil, a)
	above := e.uplink.Testing().ConnID()
	others := fillWithLinks(t, a)

	for i := range 3 * wire.MaxPendingAttaches {
		// The first few links fit into the memory that is left. They must not expire as idle, which would free it.
		e.uplink.Testing().RequestStatus(fmt.Sprint("a", i))
	}
	eventually(t, "all are answered", func() bool {
		for _, p := range e.uplink.Testing().Publishers() {
			if p.NeedsStatus {
				return false
			}
		}
		return true
	})
	s := sender(t, e, "later", nil)
	if state := send(t, s, "x"); !is[*goamqp.StateRejected](state) {
		t.Errorf("%T", state)
	}
	for _, c := range others {
		c.Close()
	}
	eventually(t, "there is room", func() bool { return is[*goamqp.StateAccepted](send(t, s, "x")) })
	if e.uplink.Testing().ConnID() != above {
		t.Error("the edge has another connection")
	}
}

// fillWithLinks has clients take all the memory that a node has for links, until they close their connections.
func fillWithLinks(t *testing.T, r *Router) (clients []*goamqp.Conn) {
	for size := 30_000; size > 0; {
		conn, err := goamqp.Dial(background(t), r.url(), nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		clients = append(clients, conn)
		s, err := conn.NewSession(background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		for i := 0; size > 0; i++ {
			_, err := s.NewSender(background(t), "other", &goamqp.SenderOptions{Name: fmt.Sprint(i), Properties: map[string]any{"p": strings.Repeat("x", size)}})
			if err == nil {
				continue
			}
			if refused := (*goamqp.Error)(nil); !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondResourceLimitExceeded {
				t.Fatal(err)
			}
			if !strings.Contains(err.Error(), "all connections") {
				break // it has as much as one may have
			}
			size /= 2
		}
	}
	return clients
}

// A node above that takes no link for an address refuses what is published there, also where the edge waits for its word before its own clients get copies.
func TestARefusedLinkIsAWord(t *testing.T) {
	a := start(t, func(c *Config) { c.MaxLinks = 1 })[0]
	receiver(t, a, "other", 1) // has the only place
	e := startEdge(t, "e", nil, a)
	near := receiver(t, e, "news", 10)
	reaches(t, a, "news", 1)
	for range 3 {
		if state := send(t, sender(t, e, "news", nil), "x"); !is[*goamqp.StateRejected](state) {
			t.Errorf("%T", state)
		}
		e.uplink.Tick(time.Now()) // the next one asks again
	}
	if m := near.Prefetched(); m != nil {
		t.Errorf("a client of the edge was given %s", text(m))
	}
}
