package tunnel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/libp2p/go-yamux/v5"

	"github.com/posthouse/posthouse/storage/logrepeat"
	"github.com/posthouse/posthouse/storage/protocol"
)

// Config configures a Manager. Router, Incarnation, Network, Next, Connect, Accept and OnChange are required.
type Config struct {
	Router      string // this router's name
	Incarnation uint64 // differs at each start, and between two routers with the same name
	Network     string // routers of other networks are refused

	// Check verifies that the peer of nc may use the given router name. dialed is true if this router opened the connection. If
	// Check is nil, any name is accepted.
	Check func(nc net.Conn, router string, dialed bool) error
	// Prepare, if not nil, is called with each connection to a neighbor before the handshake.
	Prepare func(nc net.Conn)
	// BytesAcked, if not nil, returns the number of bytes that the peer's TCP stack has acknowledged. ok is false if the number
	// is unknown.
	BytesAcked func(nc net.Conn) (bytes uint64, ok bool)
	// Next returns the next hop to a router.
	Next func(router string) (neighbor string, ok bool)
	// Connect dials a neighbor to which there is no tunnel. It returns false if this router has no address for the neighbor.
	Connect func(ctx context.Context, neighbor string) (nc net.Conn, can bool, err error)
	// Accept serves a stream that ends at this router, until ctx is done. It gets the unverified name of the router that dialed.
	Accept func(ctx context.Context, nc net.Conn, from string)
	// OnChange is called when a tunnel to a neighbor has opened or closed. It must not block.
	OnChange func(neighbor string)

	// MaxStreams limits the streams that a neighbor may open in one tunnel. Each pair of routers that connects through the tunnel
	// uses two streams. The default is 16384.
	MaxStreams int
	// Memory limits the unread bytes of all streams together. The default is 64 MiB. When the total exceeds Memory, the stream
	// with the most unread bytes is reset. Count, if not nil, is called with each change of the total, in bytes.
	Memory int64
	Count  func(bytes int64)

	Timeout time.Duration // limits handshakes and a neighbor's silence; default 3 s
	Logger  *slog.Logger  // default: no logging
}

// Manager owns a router's tunnels: the multiplexed connections to its neighbors, through which the router reaches the routers
// that are not neighbors. It is safe for concurrent use.
type Manager struct {
	cfg     Config
	buffers bufferAccount

	dialed sync.WaitGroup // counts the open tunnels that Manager.connect has created

	mu      sync.Mutex
	running context.Context          // Run's context; nil before and after Run
	tunnels map[string][]*tunnel     // by neighbor, oldest first
	dialing map[string]chan struct{} // dials in progress, by neighbor; closed when the dial ends
}

// tunnel is a connection to a neighbor (a directly connected router), multiplexed into streams with yamux.
type tunnel struct {
	neighbor    string
	incarnation uint64 // the neighbor's Config.Incarnation
	cost        uint32
	dialed      bool // this router opened the connection
	session     *yamux.Session
	nc          *meteredConn
	cfg         *Config
	buffers     *bufferAccount
	streams     sync.Map // *stream by ID
	queue       writeQueue
	timedOut    atomic.Bool // set before tunnel.watch closes the session because the neighbor is silent
	limitLog    logrepeat.Limiter
}

// bytesAcked returns the number of bytes that the neighbor has acknowledged or, if that is unknown, the number of bytes written.
func (k *tunnel) bytesAcked() uint64 {
	if k.cfg.BytesAcked != nil {
		if n, ok := k.cfg.BytesAcked(k.nc.Conn); ok {
			return n
		}
	}
	return k.nc.written.Load()
}

// ErrNoRoute means that there is currently no path to a router.
var ErrNoRoute = errors.New("no route")

// New returns a Manager. The caller must call Run.
func New(cfg Config) *Manager {
	cfg.Timeout = cmp.Or(cfg.Timeout, 3*time.Second)
	cfg.MaxStreams = cmp.Or(cfg.MaxStreams, 16384)
	cfg.Memory = cmp.Or(cfg.Memory, 64<<20)
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	c := &Manager{cfg: cfg, tunnels: map[string][]*tunnel{}, dialing: map[string]chan struct{}{}}
	c.buffers = bufferAccount{limit: cfg.Memory, count: cfg.Count}
	return c
}

// Run allows Dial to open tunnels until ctx is done, and then waits for those tunnels to close. Call it once.
func (c *Manager) Run(ctx context.Context) {
	c.mu.Lock()
	c.running = ctx
	c.mu.Unlock()
	<-ctx.Done()
	c.mu.Lock()
	c.running = nil // refuse new tunnels
	c.mu.Unlock()
	c.dialed.Wait()
}

// Serve runs a tunnel on nc until the tunnel breaks or ctx is done, and then closes nc. dialed says that this router opened nc,
// and must be true at exactly one end. cost is the routing cost that this end proposes. The tunnel gets the higher of the two
// ends' costs, and at least 1.
func (c *Manager) Serve(ctx context.Context, nc net.Conn, dialed bool, cost uint32) error {
	k, err := c.begin(ctx, nc, dialed, cost)
	if err != nil {
		return err
	}
	return c.serve(ctx, k)
}

// begin performs the handshake and registers the tunnel.
func (c *Manager) begin(ctx context.Context, nc net.Conn, dialed bool, cost uint32) (*tunnel, error) {
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	defer stop()
	if c.cfg.Prepare != nil {
		c.cfg.Prepare(nc)
	}
	other, err := c.handshake(nc, dialed, cost)
	k := &tunnel{neighbor: other.Router, incarnation: other.Incarnation, cost: max(cost, other.Cost, 1), dialed: dialed,
		nc: &meteredConn{Conn: nc, opened: time.Now()}, cfg: &c.cfg, buffers: &c.buffers}
	k.nc.tunnel = k
	k.queue.wake = make(chan struct{})
	k.queue.limit = minQueue
	if err == nil {
		k.session, err = c.session(k.nc, dialed)
	}
	if err != nil {
		nc.Close()
		return nil, err
	}
	c.add(k)
	return k, nil
}

// serve accepts the streams that the neighbor opens, until the tunnel closes.
func (c *Manager) serve(ctx context.Context, k *tunnel) error {
	// The deferred calls run in reverse order:
	//  1. Close the session and cancel ctx, which ends the goroutines of tunnel.watch and of the streams.
	//  2. Wait for those goroutines.
	//  3. Remove the tunnel from the Manager.
	defer c.remove(k)
	ctx, cancel := context.WithCancel(ctx)
	var streams sync.WaitGroup
	var open atomic.Int64
	defer streams.Wait()
	defer cancel()
	streams.Go(func() { k.watch(c.cfg.Timeout) })
	defer k.session.Close()
	defer context.AfterFunc(ctx, func() { k.session.Close() })()
	for {
		s, err := k.session.AcceptStream()
		if err != nil && k.timedOut.Load() {
			return fmt.Errorf("tunnel to router %s: the router has been silent for %v", k.neighbor, c.cfg.Timeout)
		}
		if err != nil {
			return fmt.Errorf("tunnel to router %s: %w", k.neighbor, err)
		}
		full := open.Add(1) > int64(c.cfg.MaxStreams)
		if full {
			c.logStreamLimit(k)
		}
		streams.Go(func() {
			defer open.Add(-1)
			c.serveStream(ctx, k, k.track(s), full)
		})
	}
}

// logStreamLimit logs at most once a minute that a tunnel is at its stream limit.
func (c *Manager) logStreamLimit(k *tunnel) {
	if k.limitLog.Allow("streams", time.Minute) {
		c.cfg.Logger.Warn("a tunnel has reached its stream limit because too many routers connect through it. "+remedy,
			"neighbor", k.neighbor, "streams", c.cfg.MaxStreams)
	}
}

// remedy is the advice that the operator gets when a tunnel reaches Config.MaxStreams. That happens when one tunnel carries all
// connections between two large parts of a network.
const remedy = "Add connectors between other routers, or run routers without a waypoint as edges"

// handshake exchanges greetings, and validates the neighbor's greeting.
func (c *Manager) handshake(nc net.Conn, dialed bool, cost uint32) (other greeting, err error) {
	if err := nc.SetDeadline(time.Now().Add(c.cfg.Timeout)); err != nil {
		return other, err
	}
	own := greeting{Router: c.cfg.Router, Network: c.cfg.Network, Versions: protocol.Supported(), Cost: cost, Incarnation: c.cfg.Incarnation}
	if dialed {
		// Only the dialer handles the preface here. At the other end, the router's listener consumes the preface before it calls
		// Serve.
		if _, err := io.WriteString(nc, Preface); err != nil {
			return other, err
		}
	}
	if err := write(nc, &own); err != nil {
		return other, err
	}
	if err := read(nc, &other); err != nil {
		return other, fmt.Errorf("no greeting from the peer: %w", err)
	}
	switch {
	case other.Network != own.Network:
		return other, fmt.Errorf("router %q belongs to network %q, but this router belongs to %q", other.Router, other.Network, own.Network)
	case strings.ContainsAny(other.Router, " \t\n/"):
		return other, fmt.Errorf("invalid peer name %q: names must not contain spaces or slashes", other.Router)
	case other.Router == "" || other.Router == own.Router:
		return other, fmt.Errorf("the peer's name %q is empty or the same as this router's; names must be unique", other.Router)
	}
	if _, err := own.Versions.Negotiate(other.Versions); err != nil {
		return other, fmt.Errorf("routers %q and %q are incompatible: %w", own.Router, other.Router, err)
	}
	if c.cfg.Check != nil {
		if err := c.cfg.Check(nc, other.Router, dialed); err != nil {
			return other, fmt.Errorf("the peer may not use the name %q: %w", other.Router, err)
		}
	}
	return other, nc.SetDeadline(time.Time{})
}

func (c *Manager) session(nc net.Conn, dialed bool) (*yamux.Session, error) {
	cfg := yamux.DefaultConfig()
	cfg.EnableKeepAlive = false // tunnel.watch replaces yamux's keepalive
	// tunnel.watch sends no new ping while a ping is outstanding. So a blocked ping must fail within half a ping interval, or the
	// neighbor could time out before the next ping arrives.
	cfg.ConnectionWriteTimeout = c.cfg.Timeout / pingsPerTimeout / 2
	cfg.MaxStreamWindowSize = cfg.InitialStreamWindowSize // Keep the window fixed. yamux would let it grow to 16 MiB.
	// yamux resets any stream above MaxIncomingStreams, without giving a reason. Set that limit above MaxStreams, so that
	// serveStream gets the excess streams and can refuse them with an error message.
	cfg.MaxIncomingStreams = uint32(c.cfg.MaxStreams + cfg.AcceptBacklog)
	cfg.LogOutput = slog.NewLogLogger(c.cfg.Logger.Handler(), slog.LevelDebug).Writer()
	if dialed {
		return yamux.Client(nc, cfg, nil)
	}
	return yamux.Server(nc, cfg, nil)
}

func (c *Manager) add(k *tunnel) {
	c.mu.Lock()
	c.tunnels[k.neighbor] = append(c.tunnels[k.neighbor], k)
	c.mu.Unlock()
	c.cfg.OnChange(k.neighbor)
}

func (c *Manager) remove(k *tunnel) {
	c.mu.Lock()
	rest := slices.DeleteFunc(slices.Clone(c.tunnels[k.neighbor]), func(x *tunnel) bool { return x == k })
	c.tunnels[k.neighbor] = rest
	if len(rest) == 0 {
		delete(c.tunnels, k.neighbor)
	}
	c.mu.Unlock()
	c.cfg.OnChange(k.neighbor)
}

// Evict closes the tunnels for which revoked returns true. It does not block.
func (c *Manager) Evict(revoked func(neighbor string, dialed bool) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for neighbor, tunnels := range c.tunnels {
		for _, k := range tunnels {
			if revoked(neighbor, k.dialed) {
				go k.session.Close()
			}
		}
	}
}

// Cost returns the cost of the cheapest tunnel to a neighbor, or 0 if there is none.
func (c *Manager) Cost(neighbor string) uint32 {
	if k := c.cheapestTunnel(neighbor); k != nil {
		return k.cost
	}
	return 0
}

// Written returns the number of bytes written to the open tunnels to a neighbor.
func (c *Manager) Written(neighbor string) (bytes uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, k := range c.tunnels[neighbor] {
		bytes += k.nc.written.Load()
	}
	return bytes
}

// cheapestTunnel returns the cheapest open tunnel to a neighbor, or nil. If two different routers use the neighbor's name, only
// the tunnels of the router that connected first are considered.
func (c *Manager) cheapestTunnel(neighbor string) *tunnel {
	c.mu.Lock()
	defer c.mu.Unlock()
	var best *tunnel
	for _, k := range c.tunnels[neighbor] {
		if k.session.IsClosed() {
			continue
		}
		// The list is ordered oldest first, so the first open tunnel leads to the router that connected first. A tunnel with
		// another incarnation leads to a different process with the same name, so skip that tunnel even if it is cheaper.
		if best == nil || (k.incarnation == best.incarnation && k.cost < best.cost) {
			best = k
		}
	}
	return best
}
