// Package forward is the router's data plane. It moves each message from the incoming link to the store and the outgoing links
// that need the message, and returns one outcome to the sender.
//
// The subpackages do the work, and this package connects them. DESIGN.md says which subpackage owns a message at each step.
//
// # Terms
//
// Package delivery defines the terms that all subpackages share, such as part, taken, paced, bundle and stream.
//
//   - copy: a direct message (one that does not come from the store) as it is buffered for, or sent to, one client or router.
//   - label: the prefix of a copy between routers, which gives the address and the routers that get the copy (wire.Label).
//   - lane: one of the AMQP links on which a router sends copies to another router. [Inbound] is the receiving end.
//   - trusted: a trusted router, such as a cluster member, may do everything. Each copy from an untrusted router is checked
//     against that router's permissions (auth.Grant).
//   - tick: one call of [Forwarder.Tick], which applies the timeouts every [TickInterval].
package forward

import (
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/publisher"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/forward/temporary"
)

// Config configures a forwarder. All fields except Registerer are required.
type Config struct {
	// Node is the name of this router.
	Node string
	// LinkCredit is how many messages a publisher may have without an outcome.
	LinkCredit int
	// Memory bounds the payloads of all connections, and AddressMemory bounds the address table. Both are in bytes.
	Memory, AddressMemory int64
	// SubscriberWindow bounds the copies that wait for one client. NodeWindow bounds the copies that wait for one other router.
	SubscriberWindow, NodeWindow buffer.Window
	// ActiveTicks is how long a subscriber counts as active after it receives or settles a message. Only active subscribers can
	// slow a publisher down. The value is normally subscriber.ActiveTicks.
	ActiveTicks int64
	// FlushTimeout is how long a switch to a new multicast path waits for an old path that makes no progress. It is normally
	// multicast.FlushTimeout.
	FlushTimeout time.Duration

	Guard      *auth.Guard
	Logger     *slog.Logger
	Registerer prometheus.Registerer // must add the prefix of the metric names
}

// Hooks are the components that are built on top of a forwarder, and that the forwarder calls. None of their methods may block.
type Hooks struct {
	Network  multicast.Network
	Upstream Upstream
	Edges    temporary.Edges
	// Uplink is an edge's connection to its interior router. It is nil at an interior router.
	Uplink publisher.Uplink
	// NewBalancer returns a new balancer, which chooses the receiver of each message to a balanced or closest address. It returns
	// nil for any other address.
	NewBalancer func(*table.Address) table.Balancer
}

// Upstream announces local state to the network. An interior router announces to its peers, and an edge to its interior router.
type Upstream interface {
	temporary.Upstream
	// SetInterest announces the approximate number of local consumers of an address. A count of 0 withdraws the announcement.
	SetInterest(address string, consumers uint64)
}

// Forwarder holds the components of one router's data plane. Call Connect and Publishers.SetStore before anything else. The exported
// fields never change.
type Forwarder struct {
	Publishers  *publisher.Manager
	Temporaries *temporary.Registry
	Table       *table.Table
	Paths       *multicast.Paths
	Neighbors   *neighbor.Set
	Subscribers *subscriber.Set
	// Budget accounts for the payloads of all connections.
	Budget *endpoint.Budget
	// Memory derives the pressure level (how close the payloads are to the memory limit) from Budget.
	Memory *buffer.MemoryMonitor

	guard *auth.Guard
}

// New returns a forwarder with an empty address table.
func New(cfg Config) *Forwarder {
	f := &Forwarder{Budget: endpoint.NewBudget(cfg.Memory), guard: cfg.Guard}
	metrics := delivery.NewMetrics(cfg.Registerer)
	memory := buffer.NewMemoryMonitor(f.Budget, func() { f.Publishers.PressureChanged() })
	unowned := memory.Of(f.Budget)

	f.Memory = memory
	f.Subscribers = &subscriber.Set{Window: cfg.SubscriberWindow, ActiveTicks: cfg.ActiveTicks, Memory: memory, Metrics: metrics}
	f.Neighbors = &neighbor.Set{Node: cfg.Node, Window: cfg.NodeWindow, Memory: unowned, Metrics: metrics}
	f.Paths = multicast.New(multicast.Config{
		Node: cfg.Node, FlushTimeout: cfg.FlushTimeout, Window: cfg.NodeWindow, Memory: unowned, Guard: cfg.Guard, Metrics: metrics,
	})
	f.Table = table.New(table.Config{
		Node: cfg.Node, AddressMemory: cfg.AddressMemory, Paths: f.Paths, Subscribers: f.Subscribers, Guard: cfg.Guard, Metrics: metrics,
	})
	f.Temporaries = temporary.NewRegistry(cfg.Node, f.Table, f.Subscribers)
	f.Publishers = publisher.NewManager(publisher.Config{
		Node: cfg.Node, LinkCredit: cfg.LinkCredit, SubscriberWindow: cfg.SubscriberWindow, Table: f.Table, Temporaries: f.Temporaries,
		Budget: f.Budget, Memory: memory, Copies: metrics, Guard: cfg.Guard, Logger: cfg.Logger, Registerer: cfg.Registerer,
	})
	return f
}

// Connect attaches the components that were built on top of f.
func (f *Forwarder) Connect(h Hooks) {
	f.Paths.Connect(h.Network)
	f.Table.Connect(table.Hooks{
		SetInterest: h.Upstream.SetInterest, NewBalancer: h.NewBalancer, IsMatchable: f.Publishers.HasType, Defer: h.Network.Defer,
	})
	f.Temporaries.Connect(h.Upstream, h.Edges)
	f.Publishers.SetUplink(h.Uplink)
}

// TickInterval is how often Tick must be called.
const TickInterval = subscriber.TickInterval

// Tick applies all timeouts.
func (f *Forwarder) Tick(now time.Time) {
	f.Subscribers.Tick(now)
	f.Neighbors.Tick(now)
	f.Paths.Tick()
	f.Table.Tick()
	f.Temporaries.Tick(now)
	f.Publishers.Tick(now)
	f.Budget.ExpireUnfinished(TickInterval)
}

// Close frees all buffered messages. It must be called after Publishers.Run has returned and all connections are closed.
func (f *Forwarder) Close() {
	f.Subscribers.Wait()
	f.Temporaries.Close()
	f.Paths.Close()
	f.Publishers.Close()
}
