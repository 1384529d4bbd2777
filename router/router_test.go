package router

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"go.uber.org/goleak"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/peering"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m)
}

func listen(t testing.TB) net.Listener {
	t.Helper()
	if isSimulated(t) {
		return listenInMemory(t)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// start runs a fully connected network with one router for each function, which adjusts that router's configuration.
func start(t testing.TB, change ...func(*Config)) []*Router {
	t.Helper()
	routers := build(t, change...)
	run(t, routers)
	return routers
}

// leakChecked holds the running tests that already have a goroutine leak check, or that must not get one.
var leakChecked sync.Map

// build is like start, but leaves it to the caller to run the routers.
func build(t testing.TB, change ...func(*Config)) []*Router {
	t.Helper()
	// Check once per test. Its first routers are stopped last, and may still be starting when others are built.
	if _, known := leakChecked.LoadOrStore(t, true); !known {
		t.Cleanup(func() { leakChecked.Delete(t) }) // t would keep its routers on the heap
		before := goleak.IgnoreCurrent()
		t.Cleanup(func() { goleak.VerifyNone(t, before) })
	}
	var routers []*Router
	t.Cleanup(func() { // runs after the routers have stopped
		for _, r := range routers {
			if n := r.ledger.Total(account.ConnectionMemory); n != 0 {
				t.Errorf("node %s has %d bytes of connection memory charged after it stopped", r.cfg.Node, n)
			}
			if n := r.fwd.Budget.Used(); n != 0 {
				t.Errorf("%d bytes of the budget of node %s are leaked", n, r.cfg.Node)
			}
		}
	})
	configs := make([]Config, len(change))
	for i := range configs {
		configs[i] = Config{Node: string(rune('a' + i)), Cluster: "test", Clients: listen(t), Nodes: listen(t),
			StreamThreshold: delivery.MaxInline, StreamReadAhead: delivery.MaxInline, Registerer: prometheus.NewRegistry()}
	}
	for i := range configs {
		for j := range configs {
			if i != j {
				configs[i].Peers = append(configs[i].Peers, Peer{Name: configs[j].Node, Address: configs[j].Nodes.Addr().String()})
			}
		}
	}
	for i := range configs {
		if isSimulated(t) {
			configs[i].DialNode = dialPeer
		}
		change[i](&configs[i])
	}
	for _, cfg := range configs {
		r, err := New(cfg)
		if err != nil {
			t.Fatal(err)
		}
		routers = append(routers, r)
	}
	return routers
}

// run runs the routers for as long as the test takes, and returns when they have converged.
func run(t testing.TB, routers []*Router) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	for _, r := range routers {
		wg.Go(func() {
			if err := r.Run(ctx); err != nil {
				t.Errorf("run: %v", err)
			}
		})
	}
	t.Cleanup(func() { cancel(); wg.Wait() })
	eventually(t, "the routers have converged", func() bool { return converged(routers) })
}

// converged reports whether every router has a route to every other router, has received a control message from it,
// and agrees with it on its neighbours. Router.Connected is not enough: it covers only the outgoing connection, and is
// true before that connection is in the routing table.
func converged(routers []*Router) bool {
	for _, r := range routers {
		for _, other := range routers {
			if other == r {
				continue
			}
			name := other.cfg.Node
			out, back := routedConn(r, name), routedConn(other, r.cfg.Node)
			if out == nil || back == nil {
				return false
			}
			heard := peerOf(r, name).Heard
			view := topology(r)
			neighbours := view.Neighbors(name)
			if !heard || !view.Reaches(name) || !maps.Equal(neighbours, topology(other).Neighbors(name)) {
				return false
			}
			if direct := out.TestingCost() > 0 && back.TestingCost() > 0; direct && neighbours[r.cfg.Node] == 0 {
				return false
			}
		}
	}
	return true
}

// routedConn returns r's outgoing connection to a node once the routing table uses it, and nil until then.
func routedConn(r *Router, node string) *peering.TestingConn {
	if p := peerOf(r, node); p.Out != nil && r.fwd.Paths.Link(node) == p.Direct {
		return p.Out
	}
	return nil
}

// topology returns r's view of the network, after r has updated its routes to match.
func topology(r *Router) *mesh.Table { return r.peers.Testing().Topology() }

func plain(*Config) {}

// testTimeout bounds every wait. It is long because a busy machine with the race detector is many times slower.
const testTimeout = 90 * time.Second

func eventually(t testing.TB, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(testTimeout); !condition(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func background(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	t.Cleanup(cancel)
	return ctx
}

func session(t testing.TB, r *Router) *goamqp.Session {
	t.Helper()
	conn, err := dialAMQP(t, r.cfg.Clients, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func sender(t testing.TB, r *Router, address string, o *goamqp.SenderOptions) *goamqp.Sender {
	t.Helper()
	s, err := session(t, r).NewSender(background(t), address, o)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func receiver(t testing.TB, r *Router, address string, credit int32) *goamqp.Receiver {
	t.Helper()
	rcv, err := session(t, r).NewReceiver(background(t), address, &goamqp.ReceiverOptions{Credit: credit})
	if err != nil {
		t.Fatal(err)
	}
	return rcv
}

// destinationCount counts the clients, edges and reachable routers that a message would go to.
func destinationCount(r *Router, address string) int {
	a := r.fwd.Table.Find(address)
	if a == nil {
		return 0
	}
	to := a.Targets()
	return len(to.Subscribers) + len(to.Edges) + len(to.Peers) + r.fwd.Paths.Reachable(to.Audience(), endpoint.PriorityNormal)
}

// reaches waits until r has n destinations for an address.
func reaches(t testing.TB, r *Router, address string, n int) {
	t.Helper()
	eventually(t, fmt.Sprintf("%s has %d destinations for %s", r.cfg.Node, n, address),
		func() bool { return destinationCount(r, address) == n })
}

func text(m *goamqp.Message) string { return string(m.GetData()) }

func send(t testing.TB, s *goamqp.Sender, body string) goamqp.DeliveryState {
	t.Helper()
	receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(body)), nil)
	if err != nil {
		t.Fatal(err)
	}
	state, err := receipt.Wait(background(t))
	if err != nil {
		t.Fatal(err)
	}
	return state
}

func receive(t testing.TB, r *goamqp.Receiver) *goamqp.Message {
	t.Helper()
	m, err := r.Receive(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func TestMulticastReachesEverySubscriberOnceAtEveryNode(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain, plain)
		var receivers []*goamqp.Receiver
		for i := range 6 {
			receivers = append(receivers, receiver(t, routers[i%3], "news", 100))
		}
		for _, r := range routers {
			reaches(t, r, "news", 4) // two local subscribers and two nodes
		}
		publishers := []*goamqp.Sender{sender(t, routers[0], "news", nil), sender(t, routers[2], "news", nil)}
		const each = 20
		var wg sync.WaitGroup
		for p, s := range publishers {
			wg.Go(func() {
				for i := range each {
					if _, ok := send(t, s, fmt.Sprintf("%d/%d", p, i)).(*goamqp.StateAccepted); !ok {
						t.Errorf("message %d/%d was not accepted", p, i)
					}
				}
			})
		}
		for i, r := range receivers {
			wg.Go(func() {
				next := [2]int{}
				for range each * len(publishers) {
					m := receive(t, r)
					var p, n int
					fmt.Sscanf(text(m), "%d/%d", &p, &n)
					if n != next[p] {
						t.Errorf("receiver %d: got %s, want number %d", i, text(m), next[p])
					}
					next[p]++
					if err := r.AcceptMessage(background(t), m); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
		for i, r := range receivers {
			if m := r.Prefetched(); m != nil {
				t.Errorf("receiver %d got the extra message %s", i, text(m))
			}
		}
	})
}

func TestEndToEndPublisherGetsTheSubscribersOutcome(t *testing.T) {
	for _, placement := range []struct {
		name string
		at   int // the subscriber's router
	}{{"here", 0}, {"at another node", 1}} {
		t.Run(placement.name, func(t *testing.T) {
			routers := start(t, endToEnd, endToEnd)
			r := receiver(t, routers[placement.at], "a", 10)
			reaches(t, routers[0], "a", 1)
			s := sender(t, routers[0], "a", nil)
			for name, test := range map[string]struct {
				answer func(m *goamqp.Message) error
				check  func(goamqp.DeliveryState) bool
			}{
				"accepted": {func(m *goamqp.Message) error { return r.AcceptMessage(background(t), m) },
					func(s goamqp.DeliveryState) bool { _, ok := s.(*goamqp.StateAccepted); return ok }},
				"rejected": {func(m *goamqp.Message) error {
					return r.RejectMessage(background(t), m, &goamqp.Error{Condition: "test:bad", Description: "no"})
				}, func(s goamqp.DeliveryState) bool {
					x, ok := s.(*goamqp.StateRejected)
					return ok && x.Error != nil && x.Error.Condition == "test:bad"
				}},
				"released": {func(m *goamqp.Message) error { return r.ReleaseMessage(background(t), m) },
					func(s goamqp.DeliveryState) bool { _, ok := s.(*goamqp.StateReleased); return ok }},
				"modified": {func(m *goamqp.Message) error {
					return r.ModifyMessage(background(t), m, &goamqp.ModifyMessageOptions{DeliveryFailed: true})
				}, func(s goamqp.DeliveryState) bool {
					x, ok := s.(*goamqp.StateModified)
					return ok && x.DeliveryFailed
				}},
			} {
				t.Run(name, func(t *testing.T) {
					receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(name)), nil)
					if err != nil {
						t.Fatal(err)
					}
					if err := test.answer(receive(t, r)); err != nil {
						t.Fatal(err)
					}
					state, err := receipt.Wait(background(t))
					if err != nil || !test.check(state) {
						t.Errorf("got %T %v, %v", state, state, err)
					}
				})
			}
		})
	}
}

// A publish without subscribers gets the outcome that the policy sets, and counts as unrouted.
func TestUnroutedPublishGetsTheOutcomeThatThePolicySets(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, withStore(&fakeStore{release: map[string]bool{"b": true}}))[0]
		if state := send(t, sender(t, r, "a", nil), "x"); !is[*goamqp.StateAccepted](state) {
			t.Errorf("default policy: got %T, want accepted", state)
		}
		b := sender(t, r, "b", nil)
		if state := send(t, b, "x"); !is[*goamqp.StateReleased](state) {
			t.Errorf("policy release: got %T, want released", state)
		}
		rcv := receiver(t, r, "b", 1)
		reaches(t, r, "b", 1)
		receipt, err := b.SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
		if err != nil {
			t.Fatal(err)
		}
		if err := rcv.AcceptMessage(background(t), receive(t, rcv)); err != nil {
			t.Fatal(err)
		}
		if state, err := receipt.Wait(background(t)); err != nil || !is[*goamqp.StateAccepted](state) {
			t.Errorf("with a subscriber: got %T, %v, want accepted", state, err)
		}
		if n := metric(t, r, "unrouted_total"); n != 2 {
			t.Errorf("got %v unrouted messages, want 2", n)
		}
	})
}

func is[T goamqp.DeliveryState](s goamqp.DeliveryState) bool { _, ok := s.(T); return ok }

// A subscriber without credit does not delay another subscriber, and receives only the messages that fit into its
// window.
func TestSlowSubscriberDoesNotBlockOthers(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) {
			c.SubscriberWindow = Window{Copies: 10, Bytes: 1 << 20, Timeout: time.Minute}
			c.LinkCredit = 5
		})[0]
		slow := receiver(t, r, "a", -1) // manual credit, none yet
		fast := receiver(t, r, "a", 100)
		reaches(t, r, "a", 2)
		s := sender(t, r, "a", nil)
		for i := range 100 {
			receipt, err := s.SendWithReceipt(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil)
			if err != nil {
				t.Fatal(err)
			}
			m := receive(t, fast)
			if text(m) != fmt.Sprint(i) {
				t.Fatalf("got %s, want %d", text(m), i)
			}
			if err := fast.AcceptMessage(background(t), m); err != nil {
				t.Fatal(err)
			}
			if _, err := receipt.Wait(background(t)); err != nil {
				t.Fatal(err)
			}
		}
		if err := slow.IssueCredit(100); err != nil {
			t.Fatal(err)
		}
		for i := range 10 { // the size of its window
			if m := receive(t, slow); text(m) != fmt.Sprint(i) {
				t.Errorf("slow got %s, want %d", text(m), i)
			}
		}
	})
}

func TestQueuedCopyTimesOut(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := start(t, func(c *Config) {
			endToEnd(c)
			c.SubscriberWindow = Window{Copies: 10, Bytes: 1 << 20, Timeout: 100 * time.Millisecond}
		})[0]
		receiver(t, r, "a", -1)
		if state, ok := send(t, sender(t, r, "a", nil), "x").(*goamqp.StateReleased); !ok {
			t.Errorf("got %T", state)
		}
	})
}

func TestDetachReleasesQueuedCopies(t *testing.T) {
	for name, leave := range map[string]func(*goamqp.Receiver, *goamqp.Session){
		"detach": func(r *goamqp.Receiver, _ *goamqp.Session) { r.Close(context.Background()) },
		"end":    func(_ *goamqp.Receiver, s *goamqp.Session) { s.Close(context.Background()) },
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			r := start(t, endToEnd)[0]
			ses := session(t, r)
			rcv, err := ses.NewReceiver(background(t), "a", &goamqp.ReceiverOptions{Credit: -1})
			if err != nil {
				t.Fatal(err)
			}
			receipt, err := sender(t, r, "a", nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte("x")), nil)
			if err != nil {
				t.Fatal(err)
			}
			eventually(t, "the copy is queued", func() bool {
				all := r.fwd.Table.Find("a").Targets().Subscribers
				return len(all) == 1 && all[0].Status().Waiting == 1
			})
			leave(rcv, ses)
			if state, err := receipt.Wait(background(t)); err != nil {
				t.Error(err)
			} else if _, ok := state.(*goamqp.StateReleased); !ok {
				t.Errorf("got %T", state)
			}
		})
	}
}

func TestPresettledMessagesReachEverySubscriberInOrder(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const n = 3000 // more than the link's credit
		largeWindow := func(c *Config) { c.SubscriberWindow = Window{Copies: n, Bytes: 1 << 20, Timeout: time.Minute} }
		routers := start(t, largeWindow, largeWindow)
		local, remote := receiver(t, routers[0], "a", 100), receiver(t, routers[1], "a", 100)
		reaches(t, routers[0], "a", 2)
		settled := goamqp.SenderSettleModeSettled
		s := sender(t, routers[0], "a", &goamqp.SenderOptions{SettlementMode: &settled})
		go func() {
			for i := range n {
				if err := s.Send(background(t), goamqp.NewMessage([]byte(fmt.Sprint(i))), nil); err != nil {
					t.Error(err)
					return
				}
			}
		}()
		for _, r := range []*goamqp.Receiver{local, remote} {
			for i := range n {
				m := receive(t, r)
				if text(m) != fmt.Sprint(i) {
					t.Fatalf("got %s, want %d", text(m), i)
				}
				if err := r.AcceptMessage(background(t), m); err != nil {
					t.Fatal(err)
				}
			}
		}
	})
}

func TestLargeMessagesCrossNodes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		routers := start(t, plain, plain)
		r := receiver(t, routers[1], "a", 10)
		reaches(t, routers[0], "a", 1)
		body := make([]byte, 10<<20)
		for i := range body {
			body[i] = byte(i * 7)
		}
		receipt, err := sender(t, routers[0], "a", nil).SendWithReceipt(background(t), goamqp.NewMessage(body), nil)
		if err != nil {
			t.Fatal(err)
		}
		m := receive(t, r)
		if text(m) != string(body) {
			t.Error("the body has changed")
		}
		if err := r.AcceptMessage(background(t), m); err != nil {
			t.Fatal(err)
		}
		if _, err := receipt.Wait(background(t)); err != nil {
			t.Fatal(err)
		}
	})
}

func TestBadAttachesAreRefused(t *testing.T) {
	for name, test := range map[string]struct {
		attach func(ctx context.Context, s *goamqp.Session) error
		want   goamqp.ErrCond
	}{
		"reserved address": {func(ctx context.Context, s *goamqp.Session) error {
			_,
				err := s.NewSender(ctx, "$waypoint/1", nil)
			return err
		}, goamqp.ErrCondNotFound},
		"no address": {func(ctx context.Context, s *goamqp.Session) error { _, err := s.NewReceiver(ctx, "", nil); return err },
			goamqp.ErrCondInvalidField},
		"durable without a waypoint": {func(ctx context.Context, s *goamqp.Session) error {
			_, err := s.NewReceiver(ctx, "a",
				&goamqp.ReceiverOptions{SourceExpiryPolicy: goamqp.ExpiryPolicyNever, SourceDurability: goamqp.DurabilityUnsettledState})
			return err
		}, goamqp.ErrCondNotImplemented},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			r := start(t, plain)[0]
			var e *goamqp.Error
			err := test.attach(background(t), session(t, r))
			if !errors.As(err, &e) || e.Condition != test.want {
				t.Errorf("got %v, want %s", err, test.want)
			}
		})
	}
}

// The node port accepts only members of this cluster.
func TestNodePortRefusesNonMembers(t *testing.T) {
	for name, properties := range map[string]map[string]any{
		"a client":        nil,
		"another cluster": {"posthouse:cluster": "other", "posthouse:node": "b", string(wire.PropMaxVersion): uint8(protocol.Version)},
		"an unknown node": {"posthouse:cluster": "test", "posthouse:node": "z", string(wire.PropMaxVersion): uint8(protocol.Version)},
		"another version": {"posthouse:cluster": "test", "posthouse:node": "b", "posthouse:protocol-min": uint8(98), "posthouse:protocol-max": uint8(99)},
	} {
		simulateSubtest(t, name, func(t *testing.T) {
			r := start(t, plain, plain)[0]
			conn, err := dialAMQP(t, r.cfg.Nodes, &goamqp.ConnOptions{Properties: properties})
			if err == nil {
				defer conn.Close()
				_, err = conn.NewSession(background(t), nil)
			}
			if err == nil {
				t.Error("the connection was accepted")
			}
		})
	}
}

// The clients' max-message-size does not apply to packets between waypoints.
func TestPacketsIgnoreMaxMessageSize(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var got atomic.Int64
		routers := build(t, plain, func(c *Config) { c.MaxMessageSize = 64 << 10 })
		routers[1].Network().Receive(func(string, []byte) { got.Add(1) })
		run(t, routers)
		for _, size := range []int{1000, 1 << 20, 4 << 20, 1000} {
			if !routers[0].Network().Send("b", 1, make([]byte, size)) {
				t.Fatal("no route")
			}
		}
		eventually(t, "all packets have arrived", func() bool { return got.Load() == 4 })
	})
}

// annotationGap is the annotation that reports dropped messages to a subscriber.
const annotationGap amqp.Symbol = "x-opt-posthouse-gap"

// Limits of package forward that clients can observe.
const (
	maxUnsettledLowMemory = 1024             // deliveries of one subscriber
	tempQueueFactor       = 10               // how many subscriber windows a temporary queue buffers
	stuckTimeout          = 2 * time.Second  // for which one address may block an anonymous link
	staleLinkTimeout      = 10 * time.Second // for which an unreachable router's links keep a temporary address
)

// lanesTo returns snapshots of r's links to another router that have the given target.
func lanesTo(r *Router, node, target string) []endpoint.LinkInfo {
	links, _, _ := r.fwd.Paths.Link(node).Conn().Links(endpoint.LinkPosition{})
	return slices.DeleteFunc(links, func(l endpoint.LinkInfo) bool { return l.Target.Address != target })
}

// queuedTo returns how many copies of a class r's connection to another router has yet to write.
func queuedTo(r *Router, node string, class endpoint.Priority) int {
	return lanesTo(r, node, wire.DirectLinks[wire.ClassIndex(class)])[0].Queued
}

// publisherState is a snapshot of a publisher.
type publisherState struct {
	publisher.Status
	Link *endpoint.Receiver
}

func publishersOf(r *Router) (all []publisherState) {
	for _, conn := range r.connections.from(0) {
		conn.client.mu.Lock()
		links := slices.Collect(maps.Keys(conn.client.links))
		conn.client.mu.Unlock()
		for info := range conn.client.work.links {
			i := slices.IndexFunc(links, func(l endpoint.Link) bool { return l.Name() == info.Name })
			if p, ok := info.Data.(*publisher.Publisher); ok && i >= 0 {
				all = append(all, publisherState{p.Status(info), links[i].(*endpoint.Receiver)})
			}
		}
	}
	return all
}

// anyPublisher returns a snapshot of one of r's publishers. It is zero if there is none.
func anyPublisher(r *Router) publisherState {
	if all := publishersOf(r); len(all) > 0 {
		return all[0]
	}
	return publisherState{}
}

// peerOf returns a snapshot of r's connections with another router.
func peerOf(r *Router, node string) peering.PeerState { return r.peers.Testing().Peer(node) }

// edgeCount returns the number of edges whose connection to r has not been cleaned up.
func edgeCount(r *Router) (n int) {
	for _, c := range r.connections.from(0) {
		if c.client.edge != nil {
			n++
		}
	}
	return n
}

// metric returns the value of one of r's counters or gauges, given its name without the prefix and its label values.
func metric(t testing.TB, r *Router, name string, labels ...string) float64 {
	t.Helper()
	families, err := r.cfg.Registerer.(prometheus.Gatherer).Gather()
	if err != nil {
		t.Fatal(err)
	}
	hasValue := func(label *dto.LabelPair, value string) bool { return label.GetValue() == value }
	for _, family := range families {
		for _, m := range family.Metric {
			if family.GetName() == "posthouse_router_"+name && slices.EqualFunc(m.Label, labels, hasValue) {
				return m.GetCounter().GetValue() + m.GetGauge().GetValue() // the other kind reads as 0
			}
		}
	}
	t.Fatalf("%s has no metric %s%q", r.cfg.Node, name, labels)
	return 0
}
