package router

import (
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// What an edge and the node above it tell each other goes over links that have names like addresses. Clients of the edge may use these addresses, as those of other nodes may, and say
// nothing to anybody but those who receive from them.
func TestAnEdgesClientsCantSpeakForIt(t *testing.T) {
	subscribed := make(chan store.SubscribeRequest, 1)
	st := &tellingStore{fakeStore{subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		subscribed <- r
		go c.Attached(store.SubscriptionInfo{Source: *r.Source})
		return &fakeSubscription{consumer: c}
	}}}
	a := build(t, func(c *Config) { c.Store = st })[0]
	a.Network().Receive(func(from string, body []byte) { t.Errorf("%s has sent %s to the waypoint", from, body) })
	run(t, []*Router{a})
	e := startEdge(t, "e", nil, a)
	for _, address := range []string{wire.LinkEdge, wire.LinkWaypoint, wire.LinkDirect, wire.LinkControl, wire.LinkStream} {
		r := receiver(t, a, address, 1)
		receipt, err := sender(t, e, address, nil).SendWithReceipt(background(t), goamqp.NewMessage([]byte(`{"interest":{"forged":true}}`)), nil)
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
	for _, address := range []string{wire.LinkEdge, wire.LinkWaypoint, wire.LinkDirect} {
		if _, err := session(t, e).NewReceiver(background(t), address, &goamqp.ReceiverOptions{Name: address, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}); err != nil {
			t.Fatal(err)
		}
		if r := <-subscribed; r.Source.Address != address || r.LinkName != address {
			t.Errorf("it asks for %+v", r)
		}
	}
	if a.fwd.Table.Find("forged") != nil {
		t.Error("a client's message was taken for the edge's")
	}
}

// A link of an edge's is nobody else's, whatever clients call themselves, their links and addresses.
func TestNobodyTakesAnEdgesLinks(t *testing.T) {
	a := start(t, withStore(keepingAll(t)))[0]
	e := startEdge(t, "e", nil, a)
	small := sender(t, e, "1", nil)
	if state := send(t, small, "x"); !is[*goamqp.StateAccepted](state) {
		t.Errorf("%T", state)
	}
	link := linkUp(e, "1")
	if err := sender(t, e, "big", nil).Send(background(t), goamqp.NewMessage(make([]byte, 2<<20)), nil); err != nil {
		t.Error(err)
	}
	conn, err := goamqp.Dial(background(t), a.url(), &goamqp.ConnOptions{ContainerID: "e"})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.NewSender(background(t), "1", &goamqp.SenderOptions{Name: link.Name()}); err != nil {
		t.Fatal(err)
	}
	if state := send(t, small, "y"); !is[*goamqp.StateAccepted](state) {
		t.Errorf("%T", state)
	}
	if linkUp(e, "1") != link {
		t.Error("the edge's link was taken")
	}
}

// linkUp is the link on which an edge hands on what is published to an address; nil: there is none.
func linkUp(e *Router, address string) (l interface{ Name() string }) {
	if link := e.uplink.Testing().Publishers()[address].Link; link != nil {
		return link
	}
	return nil
}

// An ordinary client that says what edges say says nothing.
func TestClientsAreNoEdges(t *testing.T) {
	asked := make(chan store.SubscribeRequest, 1)
	st := &fakeStore{onPublish: func(p store.Publish) { p.Receipt.Done(store.Result{Kind: store.Committed}) }, admission: store.Admission{Kind: store.Durable}, subscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
		asked <- r
		go c.Attached(store.SubscriptionInfo{Source: *r.Source})
		return &fakeSubscription{consumer: c}
	}}
	a := start(t, withStore(st))[0]
	forged := map[string]any{string(wire.PropEdgeOwner): "root", string(wire.PropEdgeContainer): "c", string(wire.PropEdgeLink): "l", string(wire.PropEdgeProducer): make([]byte, 16), string(wire.PropEdgeResent): uint64(1 << 60)}
	s := sender(t, a, "a", &goamqp.SenderOptions{Properties: forged})
	m := goamqp.NewMessage([]byte("x"))
	m.DeliveryAnnotations = goamqp.Annotations{string(wire.AnnotationDedupKey): make([]byte, 48)}
	if err := s.Send(background(t), m, nil); err != nil {
		t.Error(err)
	}
	if p := st.published[0]; p.Key != nil {
		t.Errorf("the message has the key %+v", p.Key)
	}
	if _, err := session(t, a).NewReceiver(background(t), "a", &goamqp.ReceiverOptions{Name: "n", Properties: forged, SourceDurability: goamqp.DurabilityUnsettledState, SourceExpiryPolicy: goamqp.ExpiryPolicyNever}); err != nil {
		t.Fatal(err)
	}
	if r := <-asked; r.Owner != Anonymous || r.LinkName != "n" {
		t.Errorf("it asks for %+v", r)
	}
}

// keepingAll is a store that captures everything, and says so.
func keepingAll(t *testing.T) *fakeStore {
	st, kept := keeping()
	var wg sync.WaitGroup
	wg.Go(func() {
		for p := range kept {
			p.Receipt.Done(store.Result{Kind: store.Committed})
		}
	})
	t.Cleanup(func() { close(kept); wg.Wait() })
	return st
}

// An edge that has the name of a node is told so, also if it came first, and takes nothing with it when it goes.
func TestAnEdgeWithTheNameOfANode(t *testing.T) {
	a := start(t, plain)[0]
	var log logged
	e := buildEdgeWith(t, "x", nil, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) }, a)
	runEdge(t, e)
	a.peers.Testing().Add("x")
	link := a.fwd.Testing().NewPeerQueue("x")
	a.fwd.Table.SetPeerQueue("x", link)
	eventually(t, "the edge is gone", func() bool { return a.edges.TestingLen() == 0 && e.Parent() == "" })
	eventually(t, "its operator is told", func() bool { return strings.Contains(log.text(), "names must be unique") })
	if a.fwd.Testing().PeerQueue("x") != link {
		t.Error("nothing leads to the node any more")
	}
}

// Two edges of one name that are alive do not take turns: the one that was started last stays, and the other one's operator is told what to do.
func TestTwoEdgesOfOneName(t *testing.T) {
	a := start(t, plain)[0]
	var log logged
	build := func(start uint64) *Router {
		e := buildEdgeWith(t, "e", nil, func(c *Config) { c.Edge.Incarnation, c.Logger = start, slog.New(slog.NewTextHandler(&log, nil)) }, a)
		return e
	}
	first, second := build(1), build(2)
	runEdge(t, first)
	runEdge(t, second)
	stays := second.uplink.Testing().ConnID()
	tries := first.uplink.Testing().Dials()
	eventually(t, "the first one has come again", func() bool { return first.uplink.Testing().Dials() > tries+2 })
	if first.Parent() != "" || second.uplink.Testing().ConnID() != stays {
		t.Error("the second one had to go")
	}
	if !strings.Contains(log.text(), "names must be unique") {
		t.Errorf("the log says %s", log.text())
	}
}

// Below two nodes both stay, and all are told.
func TestTwoEdgesOfOneNameBelowTwoNodes(t *testing.T) {
	var logs [3]logged
	logger := func(i int) *slog.Logger { return slog.New(slog.NewTextHandler(&logs[i], nil)) }
	routers := start(t, func(c *Config) { c.Logger = logger(0) }, func(c *Config) { c.Logger = logger(1) })
	e := buildEdgeWith(t, "e", nil, func(c *Config) { c.Logger = logger(2) }, routers[0])
	runEdge(t, e)
	startEdge(t, "e", nil, routers[1])
	for _, r := range routers {
		eventually(t, "both are known", func() bool { return fmt.Sprint(r.DuplicateEdges()) == "map[e:[a b]]" })
		r.edges.Tick(time.Now())
		r.edges.Tick(time.Now().Add(time.Hour))
	}
	for i := range logs {
		eventually(t, "it is told", func() bool { return strings.Contains(logs[i].text(), "names must be unique") })
	}
}

// logged is a log, which tests read.
type logged struct {
	mu sync.Mutex
	b  strings.Builder
}

func (l *logged) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

func (l *logged) text() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// Who comes as an edge and publishes before he can be given copies is refused; that is all.
func TestAnEdgeBeginsAtTheBeginning(t *testing.T) {
	a := start(t, plain)[0]
	nc, err := net.Dial("tcp", a.cfg.Nodes.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := nc.Write([]byte(wire.EdgePreface)); err != nil {
		t.Fatal(err)
	}
	conn, err := goamqp.NewConn(background(t), nc, &goamqp.ConnOptions{Properties: map[string]any{string(wire.PropCluster): "test", string(wire.PropNode): "e", string(wire.PropVersion): uint32(wire.ProtocolVersion)}})
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	s, err := conn.NewSession(background(t), nil)
	if err != nil {
		t.Fatal(err)
	}
	if publish, err := s.NewSender(background(t), "a", nil); err == nil {
		t.Errorf("it may publish: %v", publish.Send(background(t), goamqp.NewMessage([]byte("x")), nil))
	}
}
