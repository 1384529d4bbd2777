package routertest

import (
	"context"
	"maps"
	"net"
	"strings"
	"sync"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/peering"
)

// Router is a router together with its components.
type Router struct {
	*router.Router
	router.TestingParts
}

// NewRouter is router.New for a test.
func NewRouter(cfg router.Config) (*Router, error) {
	r, err := router.New(cfg)
	if err != nil {
		return nil, err
	}
	return &Router{Router: r, TestingParts: r.TestingParts()}, nil
}

// Ledger returns the ledger that records the resources, such as memory, that the router's clients hold.
func (r *Router) Ledger() *account.Ledger { return r.Clients.Testing().Ledger() }

// Start runs a fully connected network, with one router for each configuration callback. The routers are named a, b, c and so on.
func Start(t testing.TB, change ...func(*router.Config)) []*Router {
	t.Helper()
	routers := Build(t, change...)
	Run(t, routers)
	return routers
}

// leakChecked holds the running tests that already have a goroutine leak check, or that must not get one.
var leakChecked sync.Map

// Build is like Start, but does not run the routers.
func Build(t testing.TB, change ...func(*router.Config)) []*Router {
	t.Helper()
	// Register the leak check only in a test's first call of Build. Cleanups run in reverse order, so the check of a later call
	// would run while the earlier routers are still running, and would report their new goroutines as leaks.
	if _, known := leakChecked.LoadOrStore(t, true); !known {
		t.Cleanup(func() { leakChecked.Delete(t) }) // a reference to t would keep the test's routers on the heap
		before := goleak.IgnoreCurrent()
		t.Cleanup(func() { goleak.VerifyNone(t, before) })
	}
	var routers []*Router
	t.Cleanup(func() { // runs after the routers have stopped
		for _, r := range routers {
			if n := r.Ledger().Total(account.ConnectionMemory); n != 0 {
				t.Errorf("node %s has %d bytes of connection memory charged after it stopped", r.Config.Node, n)
			}
			if n := r.Forwarder.Budget.Used(); n != 0 {
				t.Errorf("%d bytes of the budget of node %s are leaked", n, r.Config.Node)
			}
		}
	})
	configs := make([]router.Config, len(change))
	for i := range configs {
		configs[i] = router.Config{Node: string(rune('a' + i)), Cluster: "test", Clients: Listen(t), Nodes: Listen(t),
			StreamThreshold: delivery.MaxInline, StreamReadAhead: delivery.MaxInline, Registerer: prometheus.NewRegistry()}
	}
	for i := range configs {
		for j := range configs {
			if i != j {
				configs[i].Peers = append(configs[i].Peers, router.Peer{Name: configs[j].Node, Address: configs[j].Nodes.Addr().String()})
			}
		}
	}
	for i := range configs {
		if isSimulated(t) {
			configs[i].DialNode = DialPeer
		}
		change[i](&configs[i])
	}
	for _, cfg := range configs {
		r, err := NewRouter(cfg)
		if err != nil {
			t.Fatal(err)
		}
		routers = append(routers, r)
	}
	return routers
}

// Run runs the routers until the test ends, and returns when the routers have converged.
func Run(t testing.TB, routers []*Router) {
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
	Eventually(t, "the routers have converged", func() bool { return Converged(routers) })
}

// Converged reports whether every router has its final route to every other router, has received a control message from it, and knows its
// current neighbors. Router.Connected is not enough, because it covers only the outbound connection, and is true before that
// connection is in the routing table.
func Converged(routers []*Router) bool {
	for _, r := range routers {
		for _, other := range routers {
			if other == r {
				continue
			}
			name := other.Config.Node
			out, back := RoutedConn(r, name), RoutedConn(other, r.Config.Node)
			if out == nil || back == nil || out.TestingWillMove() {
				return false
			}
			hasInboundState := PeerOf(r, name).HasInboundState
			view := Topology(r)
			neighbours := view.Neighbors(name)
			if !hasInboundState || !view.Reaches(name) || !maps.Equal(neighbours, Topology(other).Neighbors(name)) {
				return false
			}
			if direct := out.TestingCost() > 0 && back.TestingCost() > 0; direct && neighbours[r.Config.Node] == 0 {
				return false
			}
		}
	}
	return true
}

// RoutedConn returns r's outbound connection to a node, or nil if the routing table does not use that connection yet.
func RoutedConn(r *Router, node string) *peering.TestingConn {
	if p := PeerOf(r, node); p.Out != nil && r.Forwarder.Paths.Link(node) == p.Direct {
		return p.Out
	}
	return nil
}

// Topology returns r's view of the network, after r has updated its routes to match.
func Topology(r *Router) *mesh.Table { return r.Peers.Testing().Topology() }

// Plain leaves a configuration unchanged.
func Plain(*router.Config) {}

// WithJobs sets the distribution, such as store.Balanced, of the address "jobs".
func WithJobs(d store.Distribution) func(*router.Config) {
	return func(c *router.Config) { c.Store = &FakeStore{Distributions: map[string]store.Distribution{"jobs": d}} } // one store per node
}

// A LogBuffer collects log output. It is safe for concurrent use.
type LogBuffer struct {
	mu sync.Mutex
	b  strings.Builder
}

// Write implements io.Writer.
func (l *LogBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(b)
}

// Text returns all that was logged.
func (l *LogBuffer) Text() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// StartWithMemory starts a router with the users alice and mallory. st may be nil.
func StartWithMemory(t *testing.T, memory int64, st store.Store) *Router {
	return Start(t, func(c *router.Config) {
		NeverIdle(c)
		c.Memory = memory
		c.Store = st
		c.Guard = GuardWithUsers(t, "alice", "mallory")
		c.PlainWithoutTLS = true
	})[0]
}

// Network starts n routers joined only by connectors. Each link is a pair of indexes: the dialer, then the listener.
func Network(t *testing.T, n int, links [][2]int, change func(*router.Config)) ([]*Router, *Cutter) {
	t.Helper()
	c := &Cutter{cut: map[[2]string]bool{}, conns: map[[2]string][]net.Conn{}}
	addresses := make([]string, n)
	changes := make([]func(*router.Config), n)
	for i := range changes {
		changes[i] = func(cfg *router.Config) {
			if i == 0 { // Build has created all listeners before the first router's change runs, so collect their addresses.
				for _, p := range cfg.Peers {
					addresses[p.Name[0]-'a'] = p.Address
				}
				addresses[0] = cfg.Nodes.Addr().String()
			}
			cfg.Peers, cfg.DialNode = nil, c.dialer(cfg.Node)
			for _, l := range links {
				if l[0] == i {
					cfg.Connectors = append(cfg.Connectors, router.Connector{Address: addresses[l[1]], Cost: 1})
				}
			}
			change(cfg)
		}
	}
	routers := Start(t, changes...)
	// With redundant links, the routers can converge before the last link is up.
	Eventually(t, "every link is in the topology", func() bool {
		for _, l := range links {
			from, to := routers[l[0]], routers[l[1]]
			if Topology(from).Neighbors(from.Config.Node)[to.Config.Node] == 0 {
				return false
			}
		}
		return Converged(routers)
	})
	return routers, c
}

// NeverIdle makes publishers keep waiting for a slow subscriber. By default they stop waiting shortly after the subscriber's last
// message, which would make a test depend on the machine's speed.
func NeverIdle(c *router.Config) { c.Testing.ActiveTicks = 1 << 40 }

// Password is the password of every user.
const Password = "open sesame"

// GuardWithUsers returns a guard that admits anonymous clients, and makes the users administrators.
func GuardWithUsers(t *testing.T, users ...string) *auth.Guard {
	t.Helper()
	password, err := auth.NewVerifier(Password)
	if err != nil {
		t.Fatal(err)
	}
	state, guard := auth.NewState(), auth.NewGuard(auth.Config{})
	for _, name := range users {
		state.Users[name] = &auth.User{Password: password, Roles: []string{"administrator"}}
	}
	if err := guard.Update(state.Encode(), false); err != nil {
		t.Fatal(err)
	}
	return guard
}
