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
	// SubscriberWindow holds the limits of a subscriber's buffer, two of which also apply to publishers. Bytes bounds a
	// publisher's messages that wait for a subscriber to take them (delivery.Pacer). Timeout bounds how long a publisher may
	// pause in the middle of a streamed message.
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

// Uplink is an edge router's connection to its interior router. At an edge, the uplink serves as the store.Store, and this
// interface has the further methods that publishers need.
type Uplink interface {
	// Abandon reports that the publisher has settled a message before the message had an outcome.
	Abandon(address, user string, receipt store.Receipt, how delivery.Abandonment)
	// IsAnycast reports whether an address sends each message to only one consumer (the distribution closest or balanced). The
	// uplink's Distribution method cannot tell, because it reports such addresses as store.Queue.
	IsAnycast(address string) bool
	// NeedsInterior reports whether the messages of an address must pass through the interior router, because the address is or
	// may be stored, or because its consumers compete for messages there.
	NeedsInterior(address string) bool
	// IsDisconnection reports whether err is the edge's own rejection for lack of an interior router.
	IsDisconnection(err *amqp.Error) bool
	// RequestStatus asks the interior router whether an address is durable, and does not wait for the answer.
	RequestStatus(address string)
	// WasDirect reports whether the interior router said that the address is not stored, in its last answer before the edge was
	// disconnected.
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
	relays     syncutil.Set[*Publisher] // the publishers whose link has no target address
	lingering  syncutil.Set[*Publisher] // closed publishers that deliveries still refer to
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

// PressureChanged recomputes the credit of all publishers, after a shortage of memory or disk space has begun, changed or ended.
// It never blocks.
func (mgr *Manager) PressureChanged() { mgr.pressureChanged.Notify() }

// PolicyChanged applies the store's new policies to the addresses in use.
func (mgr *Manager) PolicyChanged() {
	mgr.policies.Add(1)
	if !mgr.cfg.Table.Redistribute() {
		return
	}
	// An address may have become anycast (each message goes to only one consumer), or ceased to be. At an anycast address, a
	// publisher's credit depends on the consumers. So make each publisher watch its address's consumers, and recompute the
	// credit.
	for _, p := range mgr.publishers.List() {
		p.watch(true)
		if !mgr.publishers.Contains(p) {
			p.watch(false) // p has closed meanwhile. Its own unregistration may have come before the call above, so unregister again.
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
				// A waiting route (one publisher's state for one address) has sent a message, so retry again. The next retry
				// includes the routes that have begun to wait meanwhile.
				mgr.AdmissionChanged()
			}
		}
	}
}

// Tick applies the timeouts. It must be called every half second.
func (mgr *Manager) Tick(now time.Time) {
	mgr.AdmissionChanged() // Retry the waiting messages, so that those whose store.Admission.Timeout has passed are rejected.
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
