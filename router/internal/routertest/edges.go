package routertest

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

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
)

// fakePolicies is the decoded form of FakeStore.Policies.
type fakePolicies struct {
	store.NoStore
	Distributions map[string]store.Distribution
	Release       map[string]bool
	WhenUnrouted  store.Unrouted
	AllEndToEnd   bool
	AllReject     bool
}

// Distribution implements router.Policies.
func (p fakePolicies) Distribution(address string) store.Distribution {
	return p.Distributions[address]
}

// Unrouted implements router.Policies.
func (p fakePolicies) Unrouted(address string) store.Unrouted {
	if p.Release[address] {
		return store.UnroutedRelease
	}
	return p.WhenUnrouted
}

// EndToEnd implements router.Policies.
func (p fakePolicies) EndToEnd(string) bool { return p.AllEndToEnd }

// RejectsInOutage implements router.Policies.
func (p fakePolicies) RejectsInOutage(string) bool { return p.AllReject }

// Brokered implements router.Policies.
func (p fakePolicies) Brokered(string) store.BrokerMode { return "" }

// RejectsIsolated implements router.Policies.
func (p fakePolicies) RejectsIsolated(address string) bool { return address == "refused" }

// DecodeFakePolicies decodes the result of FakeStore.Policies.
func DecodeFakePolicies(b []byte) (router.Policies, error) {
	var p fakePolicies
	err := json.Unmarshal(b, &p)
	return p, err
}

// StartEdge runs an edge until the test ends. parents are the interior routers that the edge may connect to, and the edge prefers
// the first. If c is not nil, c can cut the edge's connections.
func StartEdge(t testing.TB, name string, c *Cutter, parents ...*Router) *Router {
	t.Helper()
	r := BuildEdge(t, name, c, parents...)
	RunEdge(t, r)
	return r
}

// BuildEdge is like StartEdge, but does not run the edge.
func BuildEdge(t testing.TB, name string, c *Cutter, parents ...*Router) *Router {
	t.Helper()
	return BuildEdgeWith(t, name, c, Plain, parents...)
}

// BuildEdgeWith is BuildEdge with a change to the configuration.
func BuildEdgeWith(t testing.TB, name string, c *Cutter, change func(*router.Config), parents ...*Router) *Router {
	t.Helper()
	cfg := router.Config{Node: name, Cluster: "test", Clients: Listen(t), StreamThreshold: delivery.MaxInline,
		Edge: &router.Edge{Incarnation: 1, DecodePolicies: DecodeFakePolicies}, Registerer: prometheus.NewRegistry()}
	if c != nil {
		cfg.DialNode = c.dialer(name)
	} else if isSimulated(t) {
		cfg.DialNode = DialPeer
	}
	for _, r := range parents {
		cfg.Edge.Uplinks = append(cfg.Edge.Uplinks, r.Config.Nodes.Addr().String())
	}
	change(&cfg)
	r, err := NewRouter(cfg)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

// RunEdge runs an edge until the test ends, and returns when the edge is connected. The edge connects to the first uplink, unless
// dialing the first uplink fails.
func RunEdge(t testing.TB, r *Router) {
	t.Helper()
	// An edge also dials the next uplink if the first is slow to answer, which can happen on a busy machine. To make the choice
	// predictable, block the dials to the other uplinks until a dial has failed or the edge is connected.
	held, release := context.WithCancel(context.Background())
	defer release()
	dial := r.Config.DialNode
	r.Config.DialNode = func(ctx context.Context, p router.Peer) (net.Conn, error) {
		if p.Address != r.Config.Edge.Uplinks[0] {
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
		// Wait for the edge to release its message memory. The edge does so when it answers publishers, on goroutines that can
		// outlive Run.
		if n := r.Forwarder.Budget.Used(); n != 0 {
			what := fmt.Sprintf("edge %s releases the %d bytes left in its budget", r.Config.Node, n)
			Eventually(t, what, func() bool { return r.Forwarder.Budget.Used() == 0 })
		}
	})
	Eventually(t, "the edge is connected", func() bool { return r.Parent() != "" })
}

// A PendingSub is a durable subscribe request that the store has not answered yet.
type PendingSub struct {
	Request  store.SubscribeRequest
	Consumer store.Consumer
	Sub      *FakeSubscription
}

// Attach subscribes a client to "a" with link name "n", and accepts the request on behalf of the store.
func (j *PendingSub) Attach(t *testing.T, s *goamqp.Session, joins PendingSubs, o goamqp.ReceiverOptions) *goamqp.Receiver {
	t.Helper()
	o.Name, o.SourceDurability = "n", goamqp.DurabilityUnsettledState
	if o.SourceExpiryPolicy == "" {
		o.SourceExpiryPolicy = goamqp.ExpiryPolicyNever
	}
	done := make(chan *goamqp.Receiver, 1)
	go func() {
		r, err := s.NewReceiver(Background(t), "a", &o)
		if err != nil {
			t.Error(err)
		}
		done <- r
	}()
	*j = joins.Next(t)
	j.Consumer.Attached(store.SubscriptionInfo{Source: *j.Request.Source})
	return <-done
}

// PendingSubs passes the subscribe requests of a store to the test.
type PendingSubs chan PendingSub

// Next waits for the next request.
func (c PendingSubs) Next(t *testing.T) (j PendingSub) {
	t.Helper()
	select {
	case j = <-c:
	case <-time.After(Timeout):
		t.Fatal("timed out waiting for a subscribe request")
	}
	return j
}

// StartSubscriptionTest starts two nodes, and an edge that is connected to the first node. The test must answer the stores'
// subscribe requests, which arrive on joins.
func StartSubscriptionTest(t *testing.T) (routers []*Router, e *Router, c *Cutter, joins PendingSubs) {
	joins = make(PendingSubs, 10)
	st := func() *FakeStore {
		return &FakeStore{Distributions: map[string]store.Distribution{"jobs": store.Balanced},
			OnSubscribe: func(r store.SubscribeRequest, c store.Consumer) store.Subscription {
				sub := &FakeSubscription{Consumer: c}
				joins <- PendingSub{r, c, sub}
				return sub
			}}
	}
	routers = Start(t, WithStore(st()), WithStore(st()))
	c = NewCutter()
	return routers, StartEdge(t, "e", c, routers...), c, joins
}

// FakeEdgeState is an EdgeState in memory.
type FakeEdgeState struct {
	Reports chan map[string]int

	mu              sync.Mutex
	EncodedPolicies []byte
	durable         map[string]bool
	passed          map[string]int
}

// Policies implements router.EdgeState.
func (s *FakeEdgeState) Policies() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.EncodedPolicies
}

// SetPolicies implements router.EdgeState.
func (s *FakeEdgeState) SetPolicies(document []byte) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.EncodedPolicies = document
	return nil
}

// Durable implements router.EdgeState.
func (s *FakeEdgeState) Durable(address string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.durable[address]
}

// SetDurable implements router.EdgeState.
func (s *FakeEdgeState) SetDurable(address string, durable bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.durable[address] = durable
}

// CountPartitioned implements router.EdgeState.
func (s *FakeEdgeState) CountPartitioned(address string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.passed[address]++
	return true
}

// Report implements router.EdgeState.
func (s *FakeEdgeState) Report() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.passed) > 0 {
		s.Reports <- s.passed
		s.passed = map[string]int{}
	}
}

// OnChange implements router.EdgeState.
func (s *FakeEdgeState) OnChange(func()) {}

// NewFakeEdgeState returns an empty state.
func NewFakeEdgeState() *FakeEdgeState {
	return &FakeEdgeState{Reports: make(chan map[string]int, 8), durable: map[string]bool{}, passed: map[string]int{}}
}
