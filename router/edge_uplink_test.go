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
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// A stopping node disconnects its edges before closing its store, which would reject their messages.
func TestEdgesLeaveBeforeTheStoreIsClosed(t *testing.T) {
	simulate(t, func(t *testing.T) {
		kept := func() *fakeStore {
			return &fakeStore{admission: store.Admission{Kind: store.Durable},
				onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }}
		}
		a := build(t, plain)[0]
		b := start(t, func(c *Config) { c.Node, c.Store = "b", kept() })[0]
		a.SetStore(kept(), func() {
			if n := edgeCount(a); n != 0 {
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
		e := startEdge(t, "e", nil, a, b)
		s := sender(t, e, "a", nil)
		for i := range 100 {
			if i == 50 {
				stop()
			}
			if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
				t.Errorf("message %d: got %T, want accepted", i, state)
			}
		}
		wg.Wait()
	})
}

// An edge waits indefinitely for a consumer's outcome, but releases a message that no consumer takes in time.
func TestEdgeWaitsForConsumerOutcome(t *testing.T) {
	simulate(t, func(t *testing.T) {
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
		for range 10 { // the parent takes some of these and releases them itself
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
					if upstreamLink(e, "jobs") != nil {
						e.uplink.Tick(time.Now().Add(time.Hour))
					}
				}
			}
		}
	})
}

// A rejection cached from one parent does not apply to the next.
func TestEdgeForgetsRejectionOnFailover(t *testing.T) {
	simulate(t, func(t *testing.T) {
		refusing := &fakeStore{admission: store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")}}
		routers := start(t, withStore(refusing), plain)
		c := newCutter()
		e := startEdge(t, "e", c, routers...)
		s := sender(t, e, "a", nil)
		eventually(t, "the edge rejects the address", func() bool {
			return is[*goamqp.StateRejected](send(t, s, "x")) && e.store.Admit("a").Kind == store.Reject
		})
		c.set(e, routers[0], true)
		eventually(t, "the edge has failed over", func() bool { return e.Parent() == "b" })
		if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
	})
}

// A message that the old parent may have stored is not rejected just because the new parent refuses the link.
func TestEdgeDoesNotRejectPossiblyStoredMessage(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{admission: store.Admission{Kind: store.Durable}}
		routers := start(t, withStore(st), func(c *Config) { c.MaxLinks = 1 })
		receiver(t, routers[1], "other", 1) // uses b's only link slot
		c := newCutter()
		e := startEdge(t, "e", c, routers...)
		receipt, err := sender(t, e, "a", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		eventually(t, "the edge knows that the address is stored", func() bool { return st.len() == 1 && e.uplink.Testing().KnowsDurable("a") })
		c.set(e, routers[0], true)
		_, err = receipt.Wait(background(t))
		wantForcedClose(t, err)
		st.published[0].Receipt.Done(store.Result{Kind: store.Committed})
	})
}

// The edge learns that an address is admitted again even after the link that carried the rejected large message has
// closed.
func TestEdgeLearnsThatRejectionEnded(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st := &fakeStore{}
		a := start(t, withStore(st))[0]
		e := startEdge(t, "e", nil, a)
		small, big := sender(t, e, "a", nil), sender(t, e, "a", nil)
		if state := send(t, small, "x"); !is[*goamqp.StateAccepted](state) {
			t.Fatalf("%T", state)
		}
		st.admit(store.Admission{Kind: store.Reject, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "full")})
		if state := send(t, big, string(make([]byte, 3<<20))); !is[*goamqp.StateRejected](state) {
			t.Errorf("large message: got %T, want rejected", state)
		}
		eventually(t, "the edge rejects the address", func() bool { return e.store.Admit("a").Kind == store.Reject })
		eventually(t, "the large message's link is closed", func() bool {
			return len(publishersOf(a)) == 1
		})
		st.admit(store.Admission{})
		eventually(t, "the edge hears of it", func() bool { return e.store.Admit("a").Kind == store.Durable })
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
			nc = gatedConn{nc, &writing, &blocked}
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
	eventually(t, "all messages are in flight", func() bool { return upstreamInFlight(e, "news") == n })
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
		t.Errorf("%d messages have an unknown outcome, want at most 1", modified)
	}
}

// upstreamInFlight returns the number of messages for address that edge e has sent and its parent has not answered.
func upstreamInFlight(e *Router, address string) int {
	return e.uplink.Testing().Publishers()[address].InFlight
}

// When an edge moves to a preferred parent or leaves a stopping one, every message in flight still gets its outcome.
func TestEdgeChangesParentGracefully(t *testing.T) {
	// Not simulated: the publishers never pause, so the clock would stand still.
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
	hasParent := func(name string) func() bool { return func() bool { return e.Parent() == name } }
	eventually(t, "the parent is b", hasParent("b"))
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
	eventually(t, "the edge has failed back to a", hasParent("a"))
	stop()
	eventually(t, "the parent is b again", hasParent("b"))
	close(ended)
	publishing.Wait()
	stopOther()
	sending.Wait()
}

// An edge prefers a parent that is not partitioned. If all are, the edge reports itself as partitioned.
func TestEdgeLeavesPartitionedParent(t *testing.T) {
	simulate(t, func(t *testing.T) {
		stores := []*fakeStore{{}, {}}
		routers := start(t, withStore(stores[0]), withStore(stores[1]))
		e := buildEdge(t, "e", nil, routers...)
		e.uplink.Testing().SetFailbackInterval(50 * time.Millisecond)
		runEdge(t, e)
		hasParent := func(name string, partitioned bool) {
			t.Helper()
			eventually(t, fmt.Sprintf("the parent is %s, partitioned: %t", name, partitioned),
				func() bool { return e.Parent() == name && !e.PartitionedSince().IsZero() == partitioned })
		}
		hasParent("a", false)
		stores[0].partitioned.Store(true)
		hasParent("b", false)
		stores[1].partitioned.Store(true)
		hasParent("a", true) // both are partitioned, so the first uplink wins
		if since := time.Since(e.PartitionedSince()); since < time.Minute || since > time.Minute+testTimeout {
			t.Errorf("partitioned for %v, want about 1m", since)
		}
		stores[1].partitioned.Store(false)
		hasParent("b", false)
		stores[0].partitioned.Store(false)
		hasParent("a", false)
	})
}

// An edge with a misconfigured uplink logs the cause exactly once.
func TestEdgeLogsUplinkError(t *testing.T) {
	for name, x := range map[string]struct{ port, cluster, want string }{
		"nothing listening": {"unused", "test", "connection refused"},
		"client port":       {"clients", "test", "error="},
		"wrong cluster":     {"nodes", "other", "belongs to cluster"},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			a := start(t, plain)[0]
			addresses := map[string]string{"unused": unusedAddress(t), "clients": a.cfg.Clients.Addr().String(),
				"nodes": a.cfg.Nodes.Addr().String()}
			var log logBuffer
			e, err := New(Config{Node: "e", Cluster: x.cluster, Clients: listen(t), DialNode: dialPeer,
				Edge:   &Edge{Uplinks: []string{addresses[x.port]}, DecodePolicies: decodeFakePolicies},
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
			eventually(t, "the edge logs the disconnection", func() bool { return strings.Contains(log.text(), "edge is disconnected") })
			if n := strings.Count(log.text(), "cannot connect to interior router"); n != 1 ||
				!strings.Contains(log.text(), x.want) || strings.Contains(log.text(), "ERROR") {
				t.Errorf("got %d connection warnings, want 1 with the cause:\n%s", n, log.text())
			}
		})
	}
}

// Edges do not count against the client connection limit.
func TestEdgesBypassConnectionLimit(t *testing.T) {
	simulate(t, func(t *testing.T) {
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
	})
}

// If the parent reports an unknown result, the edge resends the message with the same key.
func TestEdgeRetriesUnknownResult(t *testing.T) {
	simulate(t, func(t *testing.T) {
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
			t.Errorf("key changed from %v to %v", a, b)
		}
	})
}

// The first attempt may have been stored, so the rejection of the second must not reach the publisher.
func TestEdgeDoesNotRejectAMessageThatMayBeStored(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var asked atomic.Int64
		st := &fakeStore{admission: store.Admission{Kind: store.Durable}, onPublish: func(p store.Publish) {
			if asked.Add(1) == 1 {
				p.Receipt.Done(store.Result{Kind: store.Unknown})
			} else {
				p.Receipt.Done(store.Result{Kind: store.Rejected, Err: amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no quorum")})
			}
		}}
		e := startEdge(t, "e", nil, start(t, withStore(st))[0])
		err := sender(t, e, "a", nil).Send(background(t), goamqp.NewMessage([]byte("resent")), nil)
		if err == nil || !strings.Contains(err.Error(), "outcome-unknown") {
			t.Errorf("a resent message: got %v, want an unknown outcome", err)
		}
		if state := send(t, sender(t, e, "a", nil), "new"); !is[*goamqp.StateRejected](state) {
			t.Errorf("a new message: got %T, want a rejection", state)
		}
	})
}

func TestEdgeDoesNotRejectALargeMessageThatMayBeStored(t *testing.T) {
	simulate(t, func(t *testing.T) {
		st, stored := readingStore()
		e := startEdge(t, "e", nil, start(t, withStore(st))[0])
		s := sender(t, e, "films", nil)
		outcome := make(chan error, 1)
		go func() { outcome <- s.Send(t.Context(), goamqp.NewMessage(make([]byte, 3<<20)), nil) }()

		waitFor(t, stored, "the message").Receipt.Done(store.Result{Kind: store.Unknown})
		err := waitFor(t, outcome, "the outcome")
		if _, closed := errors.AsType[*goamqp.ConnError](err); !closed || !strings.Contains(err.Error(), "outcome-unknown") {
			t.Errorf("got %T %v, want a close for an unknown outcome", err, err)
		}
	})
}

// If the uplink's main session ends, the edge reconnects and publishers see no error.
func TestEdgeReconnectsWhenSessionEnds(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, plain)[0]
		e := startEdge(t, "e", nil, a)
		s := sender(t, e, "news", nil)
		if state := send(t, s, "x"); !is[*goamqp.StateAccepted](state) {
			t.Fatalf("%T", state)
		}
		before := e.uplink.Testing().ConnID()
		a.fwd.Table.EdgeLink("e").Pause(endpoint.PriorityNormal).Session().End(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "enough"))
		eventually(t, "the edge has reconnected", func() bool { now := e.uplink.Testing().ConnID(); return now != "" && now != before })
		if state := send(t, s, "y"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
	})
}

// A parent without memory for links refuses each attach and keeps the connection. Attaches succeed once memory is free.
func TestParentWithoutMemoryRefusesLinksButKeepsTheEdge(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a := start(t, func(c *Config) { c.ConnectionMemory = 8 << 20 })[0]
		e := startEdge(t, "e", nil, a)
		connID := e.uplink.Testing().ConnID()
		others := fillWithLinks(t, a)

		for i := range 3 * wire.MaxPendingAttaches {
			// The first few links fit into the memory that is left. They must not expire as idle, which would free it.
			e.uplink.Testing().RequestStatus(fmt.Sprint("a", i))
		}
		eventually(t, "all attaches are answered", func() bool {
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
		eventually(t, "a message is accepted", func() bool { return is[*goamqp.StateAccepted](send(t, s, "x")) })
		if e.uplink.Testing().ConnID() != connID {
			t.Error("the edge reconnected")
		}
	})
}

// fillWithLinks exhausts the memory that r allows for links. Closing the returned clients frees it.
func fillWithLinks(t *testing.T, r *Router) (clients []*goamqp.Conn) {
	for size := 30_000; size > 0; {
		conn, err := dialAMQP(t, r.cfg.Clients, nil)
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
			_, err := s.NewSender(background(t),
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
	simulate(t, func(t *testing.T) {
		a := start(t, func(c *Config) { c.MaxLinks = 1 })[0]
		receiver(t, a, "other", 1) // uses the only link slot
		e := startEdge(t, "e", nil, a)
		near := receiver(t, e, "news", 10)
		reaches(t, a, "news", 1)
		for range 3 {
			if state := send(t, sender(t, e, "news", nil), "x"); !is[*goamqp.StateRejected](state) {
				t.Errorf("%T", state)
			}
			e.uplink.Tick(time.Now()) // the next message retries the attach
		}
		if m := near.Prefetched(); m != nil {
			t.Errorf("a client of the edge received %s", text(m))
		}
	})
}
