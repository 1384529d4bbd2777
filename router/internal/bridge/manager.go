package bridge

import (
	"context"
	"log/slog"
	"net"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/storage/tick"
)

// pollInterval is how often a Manager checks for changed assignments, and how often a bridge checks for receivers.
const pollInterval = 200 * time.Millisecond

// Router is the router that runs the bridges. Only Serve blocks. HasReceiver, Waiting and IsTopic apply to an attached inbound
// bridge (model.BrokerIn), and describe the address that the bridge publishes to.
type Router interface {
	// Formation returns the ID that the router's cluster got when it formed (wire.PropFormation).
	Formation() string
	// Serve serves the router's end of a bridge's connection, and returns when the connection has ended.
	Serve(net.Conn, *model.Bridge)
	// HasReceiver reports whether a consumer or the store wants the address's messages.
	HasReceiver(*model.Bridge) bool
	// Waiting returns how many messages of a balanced or closest address wait for a consumer with credit.
	Waiting(*model.Bridge) int
	// IsTopic reports whether every subscriber gets each message.
	IsTopic(*model.Bridge) bool
}

// Config connects a Manager to its router.
type Config struct {
	// Limits has the frame, message and memory limits of all connections. Limits.Budget must not be nil.
	Limits endpoint.Config
	Router Router
	// Dial connects to a host:port. The bridge adds TLS itself.
	Dial func(ctx context.Context, address string) (net.Conn, error)

	Logger     *slog.Logger
	Registerer prometheus.Registerer // may be nil
}

// Manager runs the bridges that are assigned to a router. It is safe for concurrent use.
type Manager struct {
	cfg      Config
	assigned func() []model.Bridge

	mu      sync.Mutex
	running map[key]*bridge // written only by Run
}

type key struct {
	rule      string
	direction model.BrokerMode
}

// NewManager returns a Manager without bridges, and registers its metrics.
func NewManager(cfg Config) *Manager {
	m := &Manager{cfg: cfg, assigned: func() []model.Bridge { return nil }}
	if cfg.Registerer != nil {
		cfg.Registerer.MustRegister(collector{m})
	}
	return m
}

// SetAssigned sets the function that returns the bridges to run. It must be called before Run.
func (m *Manager) SetAssigned(assigned func() []model.Bridge) { m.assigned = assigned }

// Run starts and stops bridges as the assignments change. It returns when ctx is done and all bridges have stopped.
func (m *Manager) Run(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	tick.Every(ctx, pollInterval, func() {
		next := map[key]*bridge{}
		for _, spec := range m.assigned() {
			k := key{spec.Rule.Name, spec.Direction}
			b := m.running[k]
			if b == nil || !reflect.DeepEqual(b.spec, spec) {
				// The rule is new, or the rule or its broker has changed. The loop below stops the replaced bridge.
				var bridgeCtx context.Context
				b = newBridge(&m.cfg, spec)
				bridgeCtx, b.stop = context.WithCancel(ctx)
				wg.Go(func() { b.run(bridgeCtx) })
			}
			b.stats.sample(time.Now())
			next[k] = b
		}
		for k, b := range m.running {
			if next[k] != b {
				b.stop()
			}
		}
		m.mu.Lock()
		m.running = next
		m.mu.Unlock()
	})
}

// Status returns the status of the running bridges, in no particular order.
func (m *Manager) Status() []Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	all := slices.Grow([]Status(nil), len(m.running))
	for _, b := range m.running {
		all = append(all, b.stats.snapshot())
	}
	return all
}
