package edge_test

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

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// A stopping node disconnects its edges before closing its store, which would reject their messages.
func TestEdgesLeaveBeforeTheStoreIsClosed(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		kept := func() *FakeStore {
			return &FakeStore{Admission: store.Admission{Kind: store.Durable},
				OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		}
		a := Build(t, Plain)[0]
		b := Start(t, func(c *router.Config) { c.Node, c.Store = "b", kept() })[0]
		a.SetStore(kept(), func() {
			if n := EdgeCount(a); n != 0 {
				t.Errorf("%d edges are still connected", n)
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
		e := StartEdge(t, "e", nil, a, b)
		s := Sender(t, e, "a", nil)
		for i := range 100 {
			if i == 50 {
				stop()
			}
			if state := Send(t, s, "x"); !Is[*goamqp.StateAccepted](state) {
				t.Errorf("message %d: got %T, want accepted", i, state)
			}
		}
		wg.Wait()
	})
}

// An edge waits indefinitely for a consumer's outcome, but releases a message that no consumer takes in time.
func TestEdgeWaitsForConsumerOutcome(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, WithStore(&FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Balanced}}))[0]
		e := StartEdge(t, "e", nil, a)
		worker := Receiver(t, a, "jobs", 1)
		s := Sender(t, e, "jobs", nil)
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("long")), nil)
		if err != nil {
			t.Fatal(err)
		}
		m := Receive(t, worker)
		e.Uplink.Tick(time.Now().Add(time.Hour))
		if err := worker.AcceptMessage(Background(t), m); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
		if err := worker.Close(Background(t)); err != nil {
			t.Fatal(err)
		}
		for range 10 { // the parent takes some of these and releases them itself
			receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("nobody's")), nil)
			if err != nil {
				t.Fatal(err)
			}
			answered := make(chan struct{})
			go func() {
				defer close(answered)
				if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateReleased](state) {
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
					if upstreamLink(e, "jobs") != nil {
						e.Uplink.Tick(time.Now().Add(time.Hour))
					}
				}
			}
		}
	})
}

// A rejection cached from one parent does not apply to the next.
func TestEdgeForgetsRejectionOnFailover(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		refusing := &FakeStore{Admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}}
		routers := Start(t, WithStore(refusing), Plain)
		c := NewCutter()
		e := StartEdge(t, "e", c, routers...)
		s := Sender(t, e, "a", nil)
		Eventually(t, "the edge rejects the address", func() bool {
			return Is[*goamqp.StateRejected](Send(t, s, "x")) && e.Uplink.Admit("a").Kind == store.Reject
		})
		c.Set(e, routers[0], true)
		Eventually(t, "the edge has failed over", func() bool { return e.Parent() == "b" })
		if state := Send(t, s, "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
	})
}

// A message that the old parent may have stored is not rejected just because the new parent refuses the link.
func TestEdgeDoesNotRejectPossiblyStoredMessage(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}}
		routers := Start(t, WithStore(st), func(c *router.Config) { c.MaxLinks = 1 })
		Receiver(t, routers[1], "other", 1) // uses b's only link slot
		c := NewCutter()
		e := StartEdge(t, "e", c, routers...)
		receipt, err := Sender(t, e, "a", nil).SendWithReceipt(Background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		Eventually(t, "the edge knows that the address is stored", func() bool { return st.Len() == 1 && e.Uplink.Testing().KnowsDurable("a") })
		c.Set(e, routers[0], true)
		_, err = receipt.Wait(Background(t))
		WantForcedClose(t, err)
		st.Published[0].Receipt.Done(store.Result{Kind: store.Committed})
	})
}

// The edge learns that an address is admitted again even after the link that carried the rejected large message has
// closed.
func TestEdgeLearnsThatRejectionEnded(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st := &FakeStore{}
		a := Start(t, WithStore(st))[0]
		e := StartEdge(t, "e", nil, a)
		small, big := Sender(t, e, "a", nil), Sender(t, e, "a", nil)
		if state := Send(t, small, "x"); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("%T", state)
		}
		st.SetAdmission(store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		if state := Send(t, big, string(make([]byte, 3<<20))); !Is[*goamqp.StateRejected](state) {
			t.Errorf("large message: got %T, want rejected", state)
		}
		Eventually(t, "the edge rejects the address", func() bool { return e.Uplink.Admit("a").Kind == store.Reject })
		Eventually(t, "the large message's link is closed", func() bool {
			return len(PublishersOf(a)) == 1
		})
		st.SetAdmission(store.Admission{})
		Eventually(t, "the edge hears of it", func() bool { return e.Uplink.Admit("a").Kind == store.Durable })
	})
}

// A gatedConn blocks writes while mu is held.
type gatedConn struct {
	net.Conn
	mu      *sync.Mutex
	blocked *atomic.Int32 // writes that are waiting for mu
}

func (g gatedConn) Write(b []byte) (int, error) {
	g.blocked.Add(1)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.blocked.Add(-1)
	return g.Conn.Write(b)
}

// Messages not yet written when the uplink fails are sent to the next parent as new, and reach all subscribers.
func TestEdgeSendsUnwrittenMessagesAsNew(t *testing.T) {
	// Not simulated: the clock would stand still while a goroutine waits for the mutex.
	routers := Start(t, Plain, Plain)
	a, b := routers[0], routers[1]
	var writing sync.Mutex
	var blocked atomic.Int32
	c := NewCutter()
	e := BuildEdge(t, "e", c, a, b)
	dial := e.Config.DialNode
	e.Config.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
		nc, err := dial(ctx, p)
		if err == nil && p.Address == a.Config.Nodes.Addr().String() {
			nc = gatedConn{nc, &writing, &blocked}
		}
		return nc, err
	}
	RunEdge(t, e)
	r := Receiver(t, b, "news", 100)
	Reaches(t, a, "news", 1)
	s := Sender(t, e, "news", nil)
	receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte("first")), nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := r.AcceptMessage(Background(t), Receive(t, r)); err != nil {
		t.Fatal(err)
	}
	if _, err := receipt.Wait(Background(t)); err != nil {
		t.Fatal(err)
	}
	writing.Lock()
	const n = 50
	var receipts []goamqp.SendReceipt
	for i := range n {
		receipt, err := s.SendWithReceipt(Background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
		if err != nil {
			t.Fatal(err)
		}
		receipts = append(receipts, receipt)
		if i == 0 {
			Eventually(t, "the writer is blocked", func() bool { return blocked.Load() > 0 })
		}
	}
	Eventually(t, "all messages are in flight", func() bool { return upstreamInFlight(e, "news") == n })
	c.Set(e, a, true)
	writing.Unlock()
	go func() {
		for range n {
			if m, err := r.Receive(Background(t), nil); err != nil || r.AcceptMessage(Background(t), m) != nil {
				return
			}
		}
	}()
	modified := 0
	for _, receipt := range receipts {
		state, err := receipt.Wait(Background(t))
		if Is[*goamqp.StateModified](state) {
			modified++
			continue
		}
		if err != nil || !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T, %v", state, err)
		}
	}
	if modified > 1 {
		t.Errorf("%d messages have an unknown outcome, want at most 1", modified)
	}
}

// upstreamInFlight returns the number of messages for address that edge e has sent and its parent has not answered.
func upstreamInFlight(e *Router, address string) int {
	return e.Uplink.Testing().Publishers()[address].InFlight
}

// When an edge moves to a preferred parent or leaves a stopping one, every message in flight still gets its outcome.
func TestEdgeChangesParentGracefully(t *testing.T) {
	// Not simulated: the publishers never pause, so the clock would stand still.
	routers := Build(t, Plain, Plain)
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
	c := NewCutter()
	e := BuildEdge(t, "e", c, a, b)
	e.Uplink.Testing().SetFailbackInterval(100 * time.Millisecond)
	c.Set(e, a, true)
	RunEdge(t, e)
	hasParent := func(name string) func() bool { return func() bool { return e.Parent() == name } }
	Eventually(t, "the parent is b", hasParent("b"))
	r := Receiver(t, b, "news", 1000)
	Reaches(t, a, "news", 1)
	s := Sender(t, e, "news", nil)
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
				if state, err := receipt.Wait(other); err != nil || !Is[*goamqp.StateAccepted](state) {
					t.Errorf("%T, %v", state, err)
				}
			}
		})
	}
	c.Set(e, a, false)
	Eventually(t, "the edge has failed back to a", hasParent("a"))
	stop()
	Eventually(t, "the parent is b again", hasParent("b"))
	close(ended)
	publishing.Wait()
	stopOther()
	sending.Wait()
}

// An edge prefers a parent that is not partitioned. If all are, the edge reports itself as partitioned.
func TestEdgeLeavesPartitionedParent(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		stores := []*FakeStore{{}, {}}
		routers := Start(t, WithStore(stores[0]), WithStore(stores[1]))
		e := BuildEdge(t, "e", nil, routers...)
		e.Uplink.Testing().SetFailbackInterval(50 * time.Millisecond)
		RunEdge(t, e)
		hasParent := func(name string, partitioned bool) {
			t.Helper()
			Eventually(t, fmt.Sprintf("the parent is %s, partitioned: %t", name, partitioned),
				func() bool { return e.Parent() == name && !e.PartitionedSince().IsZero() == partitioned })
		}
		hasParent("a", false)
		stores[0].Partitioned.Store(true)
		hasParent("b", false)
		stores[1].Partitioned.Store(true)
		hasParent("a", true) // both are partitioned, so the first uplink wins
		if since := time.Since(e.PartitionedSince()); since < time.Minute || since > time.Minute+Timeout {
			t.Errorf("partitioned for %v, want about 1m", since)
		}
		stores[1].Partitioned.Store(false)
		hasParent("b", false)
		stores[0].Partitioned.Store(false)
		hasParent("a", false)
	})
}

// An edge with a misconfigured uplink logs the cause exactly once.
func TestEdgeLogsUplinkError(t *testing.T) {
	testenv.Slow(t)
	for name, x := range map[string]struct{ port, cluster, want string }{
		"nothing listening": {"unused", "test", "connection refused"},
		"client port":       {"clients", "test", "error="},
		"wrong cluster":     {"nodes", "other", "belongs to cluster"},
	} {
		SimulateSubtest(t, name, func(t *testing.T) {
			a := Start(t, Plain)[0]
			addresses := map[string]string{"unused": UnusedAddress(t), "clients": a.Config.Clients.Addr().String(),
				"nodes": a.Config.Nodes.Addr().String()}
			var log LogBuffer
			e, err := NewRouter(router.Config{Node: "e", Cluster: x.cluster, Clients: Listen(t), DialNode: DialPeer,
				Edge:   &router.Edge{Uplinks: []string{addresses[x.port]}, DecodePolicies: DecodeFakePolicies},
				Logger: slog.New(slog.NewTextHandler(&log, nil))})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithCancel(context.Background())
			var running sync.WaitGroup
			defer running.Wait()
			defer cancel()
			running.Go(func() { _ = e.Run(ctx) })
			// it has redialed several times by then
			Eventually(t, "the edge logs the disconnection", func() bool { return strings.Contains(log.Text(), "edge is disconnected") })
			if n := strings.Count(log.Text(), "cannot connect to interior router"); n != 1 ||
				!strings.Contains(log.Text(), x.want) || strings.Contains(log.Text(), "ERROR") {
				t.Errorf("got %d connection warnings, want 1 with the cause:\n%s", n, log.Text())
			}
		})
	}
}

// Edges do not count against the client connection limit.
func TestEdgesBypassConnectionLimit(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, func(c *router.Config) { c.MaxConnections = 1 })[0]
		s := Sender(t, a, "news", nil)
		r := Receiver(t, StartEdge(t, "e", nil, a), "news", 1)
		Reaches(t, a, "news", 1)
		if err := s.Send(Background(t), goamqp.NewMessage([]byte("x")), &goamqp.SendOptions{Settled: true}); err != nil {
			t.Fatal(err)
		}
		if m := Receive(t, r); Text(m) != "x" {
			t.Errorf("got %s", Text(m))
		}
	})
}

// If the parent reports an unknown result, the edge resends the message with the same key.
func TestEdgeRetriesUnknownResult(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var asked atomic.Int64
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
			if asked.Add(1) < 3 {
				p.Receipt.Done(store.Result{Kind: store.Unknown})
			} else {
				p.Receipt.Done(store.Result{Kind: store.Committed})
			}
		}}
		e := StartEdge(t, "e", nil, Start(t, WithStore(st))[0])
		if state := Send(t, Sender(t, e, "a", nil), "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		if a, b := st.Published[0].Key, st.Published[2].Key; *a != *b {
			t.Errorf("key changed from %v to %v", a, b)
		}
	})
}

// The first attempt may have been stored, so the rejection of the second must not reach the publisher.
func TestEdgeDoesNotRejectAMessageThatMayBeStored(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var asked atomic.Int64
		st := &FakeStore{Admission: store.Admission{Kind: store.Durable}, OnPublish: func(p store.Publish) {
			if asked.Add(1) == 1 {
				p.Receipt.Done(store.Result{Kind: store.Unknown})
			} else {
				p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no quorum")})
			}
		}}
		e := StartEdge(t, "e", nil, Start(t, WithStore(st))[0])
		err := Sender(t, e, "a", nil).Send(Background(t), goamqp.NewMessage([]byte("resent")), nil)
		if err == nil || !strings.Contains(err.Error(), "outcome-unknown") {
			t.Errorf("a resent message: got %v, want an unknown outcome", err)
		}
		if state := Send(t, Sender(t, e, "a", nil), "new"); !Is[*goamqp.StateRejected](state) {
			t.Errorf("a new message: got %T, want a rejection", state)
		}
	})
}

func TestEdgeDoesNotRejectALargeMessageThatMayBeStored(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		st, stored := ReadingStore()
		e := StartEdge(t, "e", nil, Start(t, WithStore(st))[0])
		s := Sender(t, e, "films", nil)
		outcome := make(chan error, 1)
		go func() { outcome <- s.Send(t.Context(), goamqp.NewMessage(make([]byte, 3<<20)), nil) }()

		WaitFor(t, stored, "the message").Receipt.Done(store.Result{Kind: store.Unknown})
		err := WaitFor(t, outcome, "the outcome")
		if _, closed := errors.AsType[*goamqp.ConnError](err); !closed || !strings.Contains(err.Error(), "outcome-unknown") {
			t.Errorf("got %T %v, want a close for an unknown outcome", err, err)
		}
	})
}

// If the uplink's main session ends, the edge reconnects and publishers see no error.
func TestEdgeReconnectsWhenSessionEnds(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain)[0]
		e := StartEdge(t, "e", nil, a)
		s := Sender(t, e, "news", nil)
		if state := Send(t, s, "x"); !Is[*goamqp.StateAccepted](state) {
			t.Fatalf("%T", state)
		}
		before := e.Uplink.Testing().ConnID()
		a.Forwarder.Table.EdgeLink("e").Pause(endpoint.PriorityNormal).Session().End(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "enough"))
		Eventually(t, "the edge has reconnected", func() bool { now := e.Uplink.Testing().ConnID(); return now != "" && now != before })
		if state := Send(t, s, "y"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
	})
}

// A parent without memory for links refuses each attach and keeps the connection. Attaches succeed once memory is free.
func TestParentWithoutMemoryRefusesLinksButKeepsTheEdge(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, func(c *router.Config) { c.ConnectionMemory = 8 << 20 })[0]
		e := StartEdge(t, "e", nil, a)
		connID := e.Uplink.Testing().ConnID()
		others := fillWithLinks(t, a)

		for i := range 3 * wire.MaxPendingAttaches {
			// The first few links fit into the memory that is left. They must not expire as idle, which would free it.
			e.Uplink.Testing().RequestStatus(fmt.Sprint("a", i))
		}
		Eventually(t, "all attaches are answered", func() bool {
			for _, p := range e.Uplink.Testing().Publishers() {
				if p.NeedsStatus {
					return false
				}
			}
			return true
		})
		s := Sender(t, e, "later", nil)
		if state := Send(t, s, "x"); !Is[*goamqp.StateRejected](state) {
			t.Errorf("%T", state)
		}
		for _, c := range others {
			c.Close()
		}
		Eventually(t, "a message is accepted", func() bool { return Is[*goamqp.StateAccepted](Send(t, s, "x")) })
		if e.Uplink.Testing().ConnID() != connID {
			t.Error("the edge reconnected")
		}
	})
}

// fillWithLinks exhausts the memory that r allows for links. Closing the returned clients frees it.
func fillWithLinks(t *testing.T, r *Router) (clients []*goamqp.Conn) {
	for size := 30_000; size > 0; {
		conn, err := DialAMQP(t, r.Config.Clients, nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		clients = append(clients, conn)
		s, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		for i := 0; size > 0; i++ {
			_, err := s.NewSender(Background(t),
				"other", &goamqp.SenderOptions{Name: fmt.Sprint(i), Properties: map[string]any{"p": strings.Repeat("x", size)}})
			if err == nil {
				continue
			}
			if refused := (*goamqp.Error)(nil); !errors.As(err, &refused) || refused.Condition != goamqp.ErrCondResourceLimitExceeded {
				t.Fatal(err)
			}
			if !strings.Contains(err.Error(), "connection memory") {
				break // this connection has reached its own limit
			}
			size /= 2
		}
	}
	return clients
}

// A refused upstream link rejects the address's messages, including those withheld from the edge's own clients.
func TestRefusedUpstreamLinkRejectsMessages(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, func(c *router.Config) { c.MaxLinks = 1 })[0]
		Receiver(t, a, "other", 1) // uses the only link slot
		e := StartEdge(t, "e", nil, a)
		near := Receiver(t, e, "news", 10)
		Reaches(t, a, "news", 1)
		for range 3 {
			if state := Send(t, Sender(t, e, "news", nil), "x"); !Is[*goamqp.StateRejected](state) {
				t.Errorf("%T", state)
			}
			e.Uplink.Tick(time.Now()) // the next message retries the attach
		}
		if m := near.Prefetched(); m != nil {
			t.Errorf("a client of the edge received %s", Text(m))
		}
	})
}
