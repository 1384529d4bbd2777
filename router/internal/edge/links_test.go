package edge_test

import (
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	. "github.com/posthouse/posthouse/router/internal/routertest"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/protocol"
)

// The control links of an uplink have names that are also valid addresses. An edge's clients may use those addresses,
// and their messages reach only ordinary receivers.
func TestEdgeClientsCannotUseControlLinks(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		subscribed := make(chan store.SubscribeRequest, 1)
		st := &SelectiveStore{OnSubscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
			subscribed <- r
			go c.Attached(store.SubscriptionInfo{Source: *r.Source})
			return &FakeSubscription{Consumer: c}
		}}
		a := Build(t, func(c *router.Config) { c.Store = st })[0]
		a.Network().Receive(func(from string, body []byte) { t.Errorf("%s sent %s to the waypoint", from, body) })
		Run(t, []*Router{a})
		e := StartEdge(t, "e", nil, a)
		for _, address := range []string{wire.LinkEdge, wire.LinkWaypoint, wire.LinkDirect, wire.LinkControl, wire.LinkStream} {
			r := Receiver(t, a, address, 1)
			receipt, err := Sender(t, e, address, nil).SendWithReceipt(Background(t),
				goamqp.NewMessage([]byte(`{"interest":{"forged":true}}`)), nil)
			if err != nil {
				t.Fatal(err)
			}
			if err := r.AcceptMessage(Background(t), Receive(t, r)); err != nil {
				t.Fatal(err)
			}
			if state, err := receipt.Wait(Background(t)); err != nil || !Is[*goamqp.StateAccepted](state) {
				t.Errorf("got %T, %v, want accepted", state, err)
			}
		}
		for _, address := range []string{wire.LinkEdge, wire.LinkWaypoint, wire.LinkDirect} {
			if _, err := Session(t, e).NewReceiver(Background(t), address, &goamqp.ReceiverOptions{Name: address,
				SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}); err != nil {
				t.Fatal(err)
			}
			if r := <-subscribed; r.Source.Address != address || r.LinkName != address {
				t.Errorf("unexpected subscribe request %+v", r)
			}
		}
		if a.Forwarder.Table.Find("forged") != nil {
			t.Error("a client's message was taken for the edge's")
		}
	})
}

// No choice of container ID, link name or address lets a client steal an edge's link.
func TestClientsCannotStealEdgeLinks(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, WithStore(committingStore(t)))[0]
		e := StartEdge(t, "e", nil, a)
		small := Sender(t, e, "1", nil)
		if state := Send(t, small, "x"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		link := upstreamLink(e, "1")
		if err := Sender(t, e, "big", nil).Send(Background(t), goamqp.NewMessage(make([]byte, 2<<20)), nil); err != nil {
			t.Error(err)
		}
		conn, err := DialAMQP(t, a.Config.Clients, &goamqp.ConnOptions{ContainerID: "e"})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		s, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.NewSender(Background(t), "1", &goamqp.SenderOptions{Name: link.Name()}); err != nil {
			t.Fatal(err)
		}
		if state := Send(t, small, "y"); !Is[*goamqp.StateAccepted](state) {
			t.Errorf("%T", state)
		}
		if upstreamLink(e, "1") != link {
			t.Error("the edge's link was stolen")
		}
	})
}

// upstreamLink returns the link on which edge e forwards messages for address, or nil.
func upstreamLink(e *Router, address string) (l interface{ Name() string }) {
	if link := e.Uplink.Testing().Publishers()[address].Link; link != nil {
		return link
	}
	return nil
}

// Edge link properties and annotations have no effect when an ordinary client sends them.
func TestClientsCannotImpersonateEdges(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		asked := make(chan store.SubscribeRequest, 1)
		st := &FakeStore{OnPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) },
			Admission: store.Admission{Kind: store.Durable}, OnSubscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
				asked <- r
				go c.Attached(store.SubscriptionInfo{Source: *r.Source})
				return &FakeSubscription{Consumer: c}
			}}
		a := Start(t, WithStore(st))[0]
		forged := map[string]any{string(wire.PropEdgeOwner): "root", string(wire.PropEdgeContainer): "c",
			string(wire.PropEdgeLink): "l", string(wire.PropEdgeProducer): make([]byte, 16), string(wire.PropEdgeResent): uint64(1 << 60)}
		if _, err := Session(t, a).NewSender(Background(t), "a", &goamqp.SenderOptions{Properties: forged}); err == nil {
			t.Error("a sender with an edge's properties was accepted")
		}
		s := Sender(t, a, "a", nil)
		m := goamqp.NewMessage([]byte("x"))
		m.DeliveryAnnotations = goamqp.Annotations{string(wire.AnnotationDedupKey): make([]byte, 48)}
		if err := s.Send(Background(t), m, nil); err != nil {
			t.Error(err)
		}
		if p := st.Published[0]; p.Key != nil {
			t.Errorf("got deduplication key %+v, want none", p.Key)
		}
		if _, err := Session(t, a).NewReceiver(Background(t), "a", &goamqp.ReceiverOptions{Name: "n", Properties: forged,
			SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}); err != nil {
			t.Fatal(err)
		}
		if r := <-asked; r.Owner != auth.Anonymous || r.LinkName != "n" {
			t.Errorf("unexpected subscribe request %+v", r)
		}
	})
}

// committingStore returns a store that commits every message.
func committingStore(t *testing.T) *FakeStore {
	st, kept := ReadingStore()
	var wg sync.WaitGroup
	wg.Go(func() {
		for p := range kept {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
	})
	t.Cleanup(func() { close(kept); wg.Wait() })
	return st
}

// An edge that has a node's name is refused even if it connected first, and its removal leaves the node's route intact.
func TestEdgeWithNodeNameIsRefused(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain)[0]
		var log LogBuffer
		e := BuildEdgeWith(t, "x", nil, func(c *router.Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) }, a)
		RunEdge(t, e)
		a.Peers.Testing().Add("x")
		link := &neighbor.Link{Node: "x"}
		a.Forwarder.Table.SetPeerLink("x", link)
		Eventually(t, "the edge is disconnected", func() bool { return EdgeCount(a) == 0 && e.Parent() == "" })
		Eventually(t, "the edge logs the error", func() bool { return strings.Contains(log.Text(), "names must be unique") })
		if a.Forwarder.Paths.Link("x") != link {
			t.Error("the node's link was removed")
		}
	})
}

// Two live edges with one name do not keep replacing each other. The newer one stays and the older one logs the cause.
func TestNewerOfTwoEdgesWithOneNameStaysConnected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain)[0]
		var log LogBuffer
		build := func(start uint64) *Router {
			e := BuildEdgeWith(t,
				"e", nil, func(c *router.Config) { c.Edge.Incarnation, c.Logger = start, slog.New(slog.NewTextHandler(&log, nil)) }, a)
			return e
		}
		first, second := build(1), build(2)
		RunEdge(t, first)
		RunEdge(t, second)
		stays := second.Uplink.Testing().ConnID()
		tries := first.Uplink.Testing().ConnCount()
		Eventually(t, "the older edge has redialed", func() bool { return first.Uplink.Testing().ConnCount() > tries+2 })
		if first.Parent() != "" || second.Uplink.Testing().ConnID() != stays {
			t.Error("the older edge replaced the newer one")
		}
		if !strings.Contains(log.Text(), "names must be unique") {
			t.Errorf("log does not report the duplicate name: %s", log.Text())
		}
	})
}

// Edges with one name but different parents both stay connected, and every router logs the duplicate.
func TestDuplicateEdgeNameOnTwoParentsIsDetectedAndLogged(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		var logs [3]LogBuffer
		logger := func(i int) *slog.Logger { return slog.New(slog.NewTextHandler(&logs[i], nil)) }
		routers := Start(t, func(c *router.Config) { c.Logger = logger(0) }, func(c *router.Config) { c.Logger = logger(1) })
		e := BuildEdgeWith(t, "e", nil, func(c *router.Config) { c.Logger = logger(2) }, routers[0])
		RunEdge(t, e)
		StartEdge(t, "e", nil, routers[1])
		for _, r := range routers {
			Eventually(t, "the duplicate is detected", func() bool { return fmt.Sprint(r.DuplicateEdges()) == "map[e:[a b]]" })
			r.EdgeServer.Tick(time.Now())
			r.EdgeServer.Tick(time.Now().Add(time.Hour))
		}
		for i := range logs {
			Eventually(t, "the duplicate is logged", func() bool { return strings.Contains(logs[i].Text(), "names must be unique") })
		}
	})
}

// An edge that publishes before attaching its link for multicast copies is refused.
func TestEdgeMustAttachDirectLinkFirst(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		a := Start(t, Plain)[0]
		nc, err := DialPort(t, a.Config.Nodes)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := nc.Write([]byte(wire.EdgePreface)); err != nil {
			t.Fatal(err)
		}
		conn, err := goamqp.NewConn(Background(t), nc, &goamqp.ConnOptions{Properties: map[string]any{string(wire.PropCluster): "test",
			string(wire.PropNode): "e", string(wire.PropMaxVersion): uint8(protocol.Version)}})
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		s, err := conn.NewSession(Background(t), nil)
		if err != nil {
			t.Fatal(err)
		}
		if publish, err := s.NewSender(Background(t), "a", nil); err == nil {
			t.Errorf("the attach succeeded, and send returned %v", publish.Send(Background(t), goamqp.NewMessage([]byte("x")), nil))
		}
	})
}
