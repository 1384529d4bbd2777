package forward

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/mesh"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/unrouted"
	"github.com/posthouse/posthouse/router/internal/usermem"
	"github.com/posthouse/posthouse/router/store"
)

// Config configures a forwarder. All fields except Registerer are required.
type Config struct {
	// Node is the name of this router.
	Node string
	// LinkCredit is how many messages a publisher may have without an outcome.
	LinkCredit int
	// Memory bounds the payloads of all connections, in bytes.
	Memory int64
	// AddressMemory bounds the network's interest, in bytes.
	AddressMemory int64
	// SubscriberWindow and NodeWindow bound the copies that wait for a client and for another router.
	SubscriberWindow, NodeWindow Window
	// ActiveTicks is how many ticks a subscriber stays active after it took a message.
	ActiveTicks int64

	Guard      *auth.Guard
	Logger     *slog.Logger
	Registerer prometheus.Registerer // must add the prefix of the metric names
}

// Hooks are the components above a forwarder. None of their methods may block.
type Hooks struct {
	Peers    Peers
	Upstream Upstream
	Edges    Edges
	// Uplink is nil at an interior router.
	Uplink Uplink
	// NewBalancer creates the balancer of an address whose distribution is Closest or Balanced.
	NewBalancer func(*Address, store.Distribution) Balancer
}

// Peers is the forwarder's view of the other interior routers.
type Peers interface {
	// Spread returns the tree that reaches the given routers, and those among them that are unreachable.
	Spread(to []string) (tree []mesh.Branch, unreachable []string)
	// Cost returns the cost of the path to a router.
	Cost(node string) int
	// Defer runs f soon, on a goroutine that holds no lock of this package.
	Defer(f func())
	// OrderGuards returns the guards for copies that originate at a router, or nil if the router is unknown.
	OrderGuards(node string) *[NumPriorities]OrderGuard
}

// Upstream passes local state on to the rest of the network: to the peers at an interior router, and to the interior
// router at an edge. Its methods are called under the lock of the table or of the temporary addresses.
type Upstream interface {
	// SetInterest announces the approximate number of local consumers of an address. 0 withdraws the interest.
	SetInterest(address string, consumers uint64)
	// SetTemporaryLinked tells owner, the router that created a temporary address, whether this router has links to it.
	// It returns true instead if owner is an edge that is attached to this router.
	SetTemporaryLinked(owner, address string, linked bool) (localEdge bool)
	// TemporaryDeleted tells a router that has links to a temporary address that the address is gone.
	TemporaryDeleted(node, address string)
}

// Edges is the forwarder's view of the edge routers that are attached to this router.
type Edges interface {
	// SetTemporaryLinked tells an edge whether there are links elsewhere to one of its temporary addresses. It returns
	// false if the edge is not attached.
	SetTemporaryLinked(edge, address string, linked bool) bool
}

// Uplink is what the forwarder of an edge router needs from the uplink beyond store.Store.
type Uplink interface {
	// Abandon reports that the publisher of d has settled it before it had an outcome.
	Abandon(address, user string, d *Delivery, how Abandonment)
	// IsAnycast reports whether an address is Closest or Balanced, which the uplink's Distribution reports as Queue.
	IsAnycast(address string) bool
	// NeedsInterior reports whether an address is or may be durable, or has consumers that compete at the interior router.
	NeedsInterior(address string) bool
	// RequestStatus asks the interior router whether an address is durable, and does not wait for the answer.
	RequestStatus(address string)
	// PublishesTo reports whether the uplink has a link for a user's messages to address, or is attaching one.
	PublishesTo(address, user string) bool
}

// Forwarder is the state that the links of one router share. Call Connect and SetStore before anything else. The exported
// fields never change.
type Forwarder struct {
	Table       *Table
	Temporaries *Temporaries
	// Budget accounts for the payloads of all connections.
	Budget *endpoint.Budget
	// Unrouted remembers where the messages without a receiver were sent.
	Unrouted *unrouted.Log
	metrics  *metrics

	cfg    Config
	store  store.Store
	peers  Peers
	uplink Uplink // nil at an interior router

	memory     *usermem.Monitor
	unowned    *usermem.User // for what no user holds
	publishers syncutil.Set[*Publisher]
	relays     syncutil.Set[*Publisher] // the anonymous publishers
	departed   syncutil.Set[*Publisher] // see departed.go
	admission  admissionQueue
	backlogged syncutil.Set[*SendQueue] // queues with buffered or streamed copies, whose timeouts Tick applies
	incoming   incomingStreams
	streaming  streamOrder
	markers    transitMarkers
	delayed    delayedMessages
	background sync.WaitGroup // fan-out workers and temporary queues, which finish soon after their subscribers have left

	admissionChanged syncutil.Signal // wakes Run
	pressureChanged  syncutil.Signal // wakes watchPressure

	policies atomic.Uint64 // counts policy changes
	ticks    atomic.Int64  // a coarse clock: counts calls of Tick
}

// New returns a forwarder with an empty address table.
func New(cfg Config) *Forwarder {
	f := &Forwarder{
		Table:       newTable(cfg.Node, cfg.Guard, cfg.AddressMemory),
		Temporaries: &Temporaries{node: cfg.Node, all: map[string]*temporary{}, remote: map[string]map[endpoint.Link]struct{}{}},
		Budget:      endpoint.NewBudget(cfg.Memory),
		Unrouted:    &unrouted.Log{},
		cfg:         cfg,
		incoming:    incomingStreams{all: map[*Delivery]progress{}},

		admissionChanged: syncutil.NewSignal(),
		pressureChanged:  syncutil.NewSignal(),
	}
	f.Temporaries.fwd = f
	f.delayed.fwd, f.delayed.added = f, syncutil.NewSignal()
	f.memory = usermem.NewMonitor(f.Budget, f.PressureChanged)
	f.unowned = f.memory.Of(f.Budget)
	f.metrics = newMetrics(cfg.Registerer, func() float64 { return float64(f.Budget.Used()) })
	return f
}

// Connect attaches the components that were built on top of f.
func (f *Forwarder) Connect(h Hooks) {
	f.peers = h.Peers
	f.uplink = h.Uplink
	f.Temporaries.upstream = h.Upstream
	f.Temporaries.edges = h.Edges
	f.Table.peers = h.Peers
	f.Table.upstream = h.Upstream
	f.Table.wildcards.matchable = f.HasType
	f.Table.newBalancer = func(a *Address) Balancer {
		if d := f.store.Distribution(a.Name); d.Anycast() {
			return h.NewBalancer(a, d)
		}
		return nil
	}
}

// SetStore sets the store that admits publishes. It must not be called once links exist.
func (f *Forwarder) SetStore(s store.Store) { f.store = s }

// AdmissionChanged retries the publishes that wait for the store. It never blocks.
func (f *Forwarder) AdmissionChanged() { f.admissionChanged.Notify() }

// PressureChanged recomputes the credit of all publishers. It never blocks.
func (f *Forwarder) PressureChanged() { f.pressureChanged.Notify() }

// PolicyChanged applies the store's new policies to the addresses in use.
func (f *Forwarder) PolicyChanged() {
	f.policies.Add(1)
	if !f.Table.redistribute() {
		return
	}
	// A publisher's credit depends on the consumers of its address's balancer, which may be new or gone.
	for _, p := range f.publishers.List() {
		p.watch(true)
		if !f.publishers.Contains(p) {
			p.watch(false) // it has closed meanwhile, perhaps before the line above
		}
		p.UpdateCredit()
	}
}

// Run retries waiting publishes, sends delayed messages and watches memory until ctx is done.
func (f *Forwarder) Run(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { f.watchPressure(ctx) })
	wg.Go(func() { f.delayed.run(ctx) })
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.admissionChanged:
			if f.admission.retry() {
				f.AdmissionChanged() // the next round includes the routes that have begun to wait meanwhile
			}
		}
	}
}

// TickInterval is how often Tick must be called.
const TickInterval = 500 * time.Millisecond

// Tick applies all timeouts.
func (f *Forwarder) Tick(now time.Time) {
	f.AdmissionChanged() // Admission.Timeout may have passed
	f.ticks.Add(1)
	f.boundHeldMessages(now)
	f.expireCopies(now)
	f.Table.sweepMatches()
	f.Table.renewAllowances()
	for _, q := range f.Temporaries.queues() {
		q.flush(nil)
		q.rebalance(nil)
	}
	f.markers.reportProgress()
	f.incoming.detachStalled(now, f.cfg.SubscriberWindow.Timeout)
	f.incoming.relieveEdges()
	f.Budget.ExpireUnfinished(TickInterval)
	for _, p := range f.relays.List() {
		p.refundStuck(now)
	}
	f.Temporaries.expire(now)
	f.Unrouted.Expire(now)
	f.sweepDeparted()
}

// Close frees all buffered messages. It must be called after Run has returned and all connections are closed.
func (f *Forwarder) Close() {
	f.background.Wait()
	f.discardBlocked()
	f.delayed.discard()
	for _, q := range f.Temporaries.queues() {
		q.close()
	}
	f.Table.dropHeld()
	f.sweepDeparted()
}
