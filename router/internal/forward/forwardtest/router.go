// Package forwardtest runs one forwarder for the tests of package forward and its subpackages, with clients and neighbors on
// in-memory connections.
//
// The package must be used in a synctest bubble. Each action returns once all effects have happened, and timeouts apply only in
// [Router.Tick]. A test fails if any memory is still charged after the connections have closed.
//
// # Terms
//
// Package delivery defines distributor, paced, end to end, bundle and flush marker. Package neighbor defines lane.
//
//   - peer: the test's end of a connection to the router ([Peer]), whether it plays a client or another router.
//   - name: the string by which a test identifies a message ([Encode]).
//   - grant: to set a link's credit ([Receiver.Grant]). The word has nothing to do with the glossary's grants for routers.
package forwardtest

import (
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// The configuration of the test router. WindowCopies and TimeoutTicks apply to both subscribers and neighbors.
const (
	LinkCredit   = 40
	WindowCopies = 10
	TimeoutTicks = 10
	ReadAhead    = 5 << 20 // a larger message is a stream
)

// Router is the forwarder of a router named "a".
type Router struct {
	*forward.Forwarder
	Config forward.Config
	Log    strings.Builder

	t       *testing.T
	metrics *prometheus.Registry
	network network
	running sync.WaitGroup
}

// New starts a router without a store, which runs until the test ends.
func New(t *testing.T) *Router {
	r := &Router{t: t, metrics: prometheus.NewRegistry()}
	window := buffer.Window{Copies: WindowCopies, Bytes: 16 << 20, Timeout: TimeoutTicks * forward.TickInterval}
	r.Config = forward.Config{
		Node: "a", LinkCredit: LinkCredit, Memory: 1 << 30, AddressMemory: 1 << 20, SubscriberWindow: window, NodeWindow: window,
		ActiveTicks: subscriber.ActiveTicks, FlushTimeout: multicast.FlushTimeout,
		Guard: auth.NewGuard(auth.Config{}), Logger: slog.New(slog.NewTextHandler(&r.Log, nil)), Registerer: r.metrics,
	}
	r.Forwarder = forward.New(r.Config)
	r.network.topology.Store(topologyOf(t))
	r.Connect(forward.Hooks{Network: &r.network, Upstream: &r.network, NewBalancer: func(*table.Address) table.Balancer { return nil }})
	r.Publishers.SetStore(store.NoStore{})
	r.running.Go(func() { r.Publishers.Run(t.Context()) })
	t.Cleanup(func() {
		r.running.Wait()
		synctest.Wait()
		r.Close()
		Equal(t, "bytes charged at the end", r.Budget.Used(), 0)
	})
	return r
}

// Tick advances the time by n ticks, and applies the timeouts after each.
func (r *Router) Tick(n int) {
	for range n {
		synctest.Sleep(forward.TickInterval)
		r.Forwarder.Tick(time.Now())
		synctest.Wait()
	}
}

// WantDropped checks how many copies have been dropped for a cause.
func (r *Router) WantDropped(cause delivery.Cause, want int) {
	r.t.Helper()
	families, err := r.metrics.Gather()
	must(r.t, err)
	got := 0
	for _, family := range families {
		for _, m := range family.GetMetric() {
			if family.GetName() == "dropped_total" && m.GetLabel()[0].GetValue() == string(cause) {
				got = int(m.GetCounter().GetValue())
			}
		}
	}
	Equal(r.t, "copies dropped for the cause "+string(cause), got, want)
}

// SetTopology applies a topology. The connection "a-b" joins the routers a and b.
func (r *Router) SetTopology(connections ...string) {
	r.PrepareTopology(connections...)
	r.Table.Reroute()
	synctest.Wait()
}

// PrepareTopology is like SetTopology, but does not notify the router. The router sees the topology when it next recomputes its
// paths, for example because a neighbor connects.
func (r *Router) PrepareTopology(connections ...string) {
	r.network.topology.Store(topologyOf(r.t, connections...))
}

// WantAnnounced checks what the router has announced to the network since the last call.
func (r *Router) WantAnnounced(want ...string) {
	r.t.Helper()
	equalLists(r.t, "the router announced", r.network.announced.take(), want)
}

func topologyOf(t *testing.T, connections ...string) *mesh.Table {
	neighbors := map[string]map[string]uint32{}
	for _, connection := range connections {
		ends := strings.Split(connection, "-")
		for i, node := range ends {
			if neighbors[node] == nil {
				neighbors[node] = map[string]uint32{}
			}
			neighbors[node][ends[1-i]] = 1
		}
	}
	var states []mesh.State
	for node, costs := range neighbors {
		if node != "a" {
			states = append(states, mesh.State{Router: node, Version: mesh.Version{Incarnation: 1, Seq: 1}, Neighbors: costs})
		}
	}
	m, err := mesh.New(mesh.Config{Router: "a", Incarnation: 1}, time.Now())
	must(t, err)
	var link mesh.Link
	for node := range neighbors["a"] {
		link++
		m.Up(link, 1, time.Now())
		m.Receive(link, &mesh.Message{Hello: &mesh.Hello{Router: node, Peer: "a"}, States: states}, time.Now())
	}
	m.Take()
	return m.Table()
}

// network is a fake of the rest of the network. It supplies the topology, and records what the router announces.
type network struct {
	topology  atomic.Pointer[mesh.Table]
	guards    sync.Map
	announced events[string]
}

func (n *network) Topology() *mesh.Table { return n.topology.Load() }

func (*network) Defer(f func()) { go f() }

func (n *network) OrderGuards(node string) *multicast.OrderGuards {
	guards, _ := n.guards.LoadOrStore(node, new(multicast.OrderGuards))
	return guards.(*multicast.OrderGuards)
}

func (*network) IsPresumedDead(string) bool { return false }

func (n *network) SetInterest(address string, consumers uint64) {
	n.announced.add(fmt.Sprintf("%s consumers=%d", address, consumers))
}

func (n *network) SetTemporaryLinked(owner, address string, linked bool) bool {
	n.announced.add(fmt.Sprintf("%s linked=%t to=%s", address, linked, owner))
	return false
}

func (n *network) TemporaryDeleted(node, address string) {
	n.announced.add(fmt.Sprintf("%s deleted to=%s", address, node))
}
