package publisher

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/buffer"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/table"
	"github.com/posthouse/posthouse/router/internal/forward/temporary"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// Config configures a Manager. All fields except Registerer are required.
type Config struct {
	Node string // this router
	// LinkCredit is how many messages a publisher may have without an outcome.
	LinkCredit int
	// SubscriberWindow also bounds a publisher's paced bytes, and how long a publisher may pause within a stream.
	SubscriberWindow buffer.Window

	Table       *table.Table
	Temporaries *temporary.Registry
	Budget      *endpoint.Budget
	Memory      *buffer.MemoryMonitor // monitors Budget
	Copies      *delivery.Metrics
	Guard       *auth.Guard
	Logger      *slog.Logger
	Registerer  prometheus.Registerer
}

// Uplink is what the publishers of an edge router need from the uplink beyond store.Store.
type Uplink interface {
	// Abandon reports that the publisher has settled a message before the message had an outcome.
	Abandon(address, user string, receipt store.Receipt, how delivery.Abandonment)
	// IsAnycast reports whether an address is Closest or Balanced, which the uplink's Distribution reports as Queue.
	IsAnycast(address string) bool
	// NeedsInterior reports whether an address is or may be durable, or has consumers that compete at the interior router.
	NeedsInterior(address string) bool
	// IsDisconnection reports whether err is the edge's own rejection for lack of an interior router.
	IsDisconnection(err *amqp.Error) bool
	// RequestStatus asks the interior router whether an address is durable, and does not wait for the answer.
	RequestStatus(address string)
	// WasDirect reports whether the interior router's last answer before the edge was disconnected was that the address is not
	// durable.
	WasDirect(address string) bool
	// PublishesTo reports whether the uplink has, or is attaching, a link for a user's messages to address.
	PublishesTo(address, user string) bool
}

// Manager holds the state that all publishers of one router share. Call SetStore before anything else.
type Manager struct {
	// Unrouted records the addresses of messages that had no receiver.
	Unrouted DiscardLog
	// Refused records the addresses of refused messages, and the reasons.
	Refused DiscardLog

	cfg     Config
	store   store.Store
	uplink  Uplink // nil at an interior router
	metrics *metrics

	publishers syncutil.Set[*Publisher]
	relays     syncutil.Set[*Publisher] // the anonymous publishers
	lingering  syncutil.Set[*Publisher] // see lingering.go
	admission  admissionQueue
	incoming   incomingStreams
	delayed    delayedMessages

	admissionChanged syncutil.Signal // wakes Run
	pressureChanged  syncutil.Signal // wakes watchPressure

	policies atomic.Uint64 // counts policy changes
	ticks    atomic.Int64  // a coarse clock: counts calls of Tick
}

// NewManager returns a manager without publishers.
func NewManager(cfg Config) *Manager {
	return &Manager{
		cfg:      cfg,
		metrics:  newMetrics(cfg.Registerer, func() float64 { return float64(cfg.Budget.Used()) }),
		incoming: incomingStreams{all: map[*endpoint.Stream]progress{}},
		delayed:  delayedMessages{table: cfg.Table, logger: cfg.Logger, added: syncutil.NewSignal()},

		admissionChanged: syncutil.NewSignal(),
		pressureChanged:  syncutil.NewSignal(),
	}
}

// SetUplink sets the uplink of an edge router. It must not be called once links exist.
func (mgr *Manager) SetUplink(u Uplink) { mgr.uplink = u }

// SetStore sets the store that admits publishes. It must not be called once links exist.
func (mgr *Manager) SetStore(s store.Store) { mgr.store = s }

// AdmissionChanged retries the publishes that wait for the store. It never blocks.
func (mgr *Manager) AdmissionChanged() { mgr.admissionChanged.Notify() }

// PressureChanged recomputes the credit of all publishers. It never blocks.
func (mgr *Manager) PressureChanged() { mgr.pressureChanged.Notify() }

// PolicyChanged applies the store's new policies to the addresses in use.
func (mgr *Manager) PolicyChanged() {
	mgr.policies.Add(1)
	if !mgr.cfg.Table.Redistribute() {
		return
	}
	// A publisher's credit depends on the consumers of the address's balancer, and the new policy may have added or removed that
	// balancer.
	for _, p := range mgr.publishers.List() {
		p.watch(true)
		if !mgr.publishers.Contains(p) {
			p.watch(false) // p has closed meanwhile, perhaps before watch(true)
		}
		p.UpdateCredit()
	}
}

// Run retries waiting publishes, sends delayed messages and watches memory until ctx is done.
func (mgr *Manager) Run(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { mgr.watchPressure(ctx) })
	wg.Go(func() { mgr.delayed.run(ctx) })
	for {
		select {
		case <-ctx.Done():
			return
		case <-mgr.admissionChanged:
			if mgr.admission.retry() {
				mgr.AdmissionChanged() // the next round includes the routes that have begun to wait meanwhile
			}
		}
	}
}

// Tick applies the timeouts. It must be called every half second.
func (mgr *Manager) Tick(now time.Time) {
	mgr.AdmissionChanged() // Admission.Timeout may have passed
	mgr.ticks.Add(1)
	mgr.boundHeldMessages(now)
	mgr.incoming.detachStalled(now, mgr.cfg.SubscriberWindow.Timeout)
	mgr.incoming.freeEdgeMemory()
	for _, p := range mgr.relays.List() {
		p.refundStuck(now)
	}
	mgr.Unrouted.Expire(now)
	mgr.Refused.Expire(now)
	mgr.sweepLingering()
}

// Close frees the waiting messages. It must be called after Run has returned and all connections are closed.
func (mgr *Manager) Close() {
	mgr.discardBlocked()
	mgr.delayed.dropUser(nil)
	mgr.sweepLingering()
}
