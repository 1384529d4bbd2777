package tunnel

import (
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
)

// Config is what New takes. All but Check, Logger and Patience are needed.
type Config struct {
	Router  string // this one's name
	Start   uint64 // another one at each of its starts: of two routers with one name it is not the same
	Network string // others' are refused

	// Check says whether who is at the other end of a connection may call itself so; nil: everybody may.
	Check func(nc net.Conn, router string) error
	// Prepare is given each connection to a neighbour before it is used; nil: there is nothing to do.
	Prepare func(nc net.Conn)
	// BytesAcked is how many bytes the other side of a connection has confirmed, false if that can't be told; nil: it never can.
	BytesAcked func(nc net.Conn) (bytes uint64, ok bool)
	// Next names the neighbour by whom another router is reached.
	Next func(router string) (neighbour string, ok bool)
	// Connect opens a connection to a neighbour that has no carrier, for Serve; false: this router can't.
	Connect func(ctx context.Context, neighbour string) (nc net.Conn, can bool, err error)
	// Accept serves a stream that ends here, until ctx is done.
	Accept func(ctx context.Context, nc net.Conn, from string)
	// OnChange is told when the first carrier to a neighbour stands, and when the last one is gone. It must not block.
	OnChange func(neighbour string, up bool)

	// MaxStreams is how many streams a neighbour may have open here; default 16384. Two routers that meet by a carrier have two, one from each end. One more is refused.
	MaxStreams int
	// Memory is how many bytes all streams together may hold that nobody has read yet; default 64 MiB. Beyond that the one that holds the most is ended. Count is told what they take,
	// and give back; nil: nobody is.
	Memory int64
	Count  func(bytes int64)

	Patience time.Duration // a neighbour that is silent for so long is not there; default 3 s
	Logger   *slog.Logger  // default: discards
}

// Carriers are one router's. Any goroutine may use them.
type Carriers struct {
	cfg  Config
	held held

	own sync.WaitGroup // carriers that Dial has made

	mu      sync.Mutex
	running context.Context          // of Run; nil before and after
	all     map[string][]*carrier    // by neighbour, the oldest first
	wait    map[string]chan struct{} // neighbours that are being connected to: closed when that is over
}

// carrier is a connection to a neighbour.
type carrier struct {
	neighbour string
	start     uint64 // of the neighbour
	cost      uint32
	session   *yamux.Session
	nc        *counted
	cfg       *Config
	held      *held
	streams   sync.Map // *stream by number
	line      line
	refused   time.Time // when that was said last
}

// confirmed is how many bytes the neighbour's side has confirmed, or, if that can't be told, how many were written.
func (k *carrier) confirmed() uint64 {
	if k.cfg.BytesAcked != nil {
		if n, ok := k.cfg.BytesAcked(k.nc.Conn); ok {
			return n
		}
	}
	return k.nc.written.Load()
}

// ErrNoWay says that a router can't be reached now.
var ErrNoWay = errors.New("there is no way to it")

// New makes them. Call Run.
func New(cfg Config) *Carriers {
	if cfg.Patience == 0 {
		cfg.Patience = 3 * time.Second
	}
	if cfg.MaxStreams == 0 {
		cfg.MaxStreams = 16384
	}
	if cfg.Memory == 0 {
		cfg.Memory = 64 << 20
	}
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	c := &Carriers{cfg: cfg, all: map[string][]*carrier{}, wait: map[string]chan struct{}{}}
	c.held = held{most: cfg.Memory, count: cfg.Count, all: map[*stream]struct{}{}, ended: func(s *stream, bytes int64) {
		cfg.Logger.Warn("a stream was ended, since all of them hold more than they may: its ends are slower than what they send each other", "neighbour", s.on.neighbour, "bytes", bytes, "most", cfg.Memory)
	}}
	return c
}

// Run lets Dial connect to neighbours, until ctx is done. It returns when the carriers that came of that are over. To be called once.
func (c *Carriers) Run(ctx context.Context) {
	c.mu.Lock()
	c.running = ctx
	c.mu.Unlock()
	<-ctx.Done()
	c.mu.Lock()
	c.running = nil // none is added any more
	c.mu.Unlock()
	c.own.Wait()
}

// Serve makes a connection to a neighbour a carrier, and returns when it is over or ctx is done. It closes nc. One of the ends has dialled,
// and says what it costs to use it, at least 1.
func (c *Carriers) Serve(ctx context.Context, nc net.Conn, dialled bool, cost uint32) error {
	k, err := c.begin(ctx, nc, dialled, cost)
	if err != nil {
		return err
	}
	return c.serve(ctx, k)
}

// begin finds out who the neighbour is, and takes the carrier into use.
func (c *Carriers) begin(ctx context.Context, nc net.Conn, dialled bool, cost uint32) (*carrier, error) {
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	defer stop()
	if c.cfg.Prepare != nil {
		c.cfg.Prepare(nc)
	}
	other, err := c.greet(nc, dialled, cost)
	k := &carrier{neighbour: other.Router, start: other.Start, cost: max(cost, other.Cost, 1), nc: &counted{Conn: nc}, cfg: &c.cfg, held: &c.held}
	k.nc.on = k
	k.line.turn, k.line.most = make(chan struct{}), leastQueue
	if err == nil {
		k.session, err = c.session(k.nc, dialled)
	}
	if err != nil {
		nc.Close()
		return nil, err
	}
	c.add(k)
	return k, nil
}

// serve takes the streams that come on a carrier until that is over.
func (c *Carriers) serve(ctx context.Context, k *carrier) error {
	defer c.remove(k)
	ctx, cancel := context.WithCancel(ctx)
	var streams sync.WaitGroup
	var open atomic.Int64
	defer streams.Wait()
	defer cancel()
	streams.Go(func() { k.watch(c.cfg.Patience) })
	defer k.session.Close()
	defer context.AfterFunc(ctx, func() { k.session.Close() })()
	for {
		s, err := k.session.AcceptStream()
		if err != nil {
			return fmt.Errorf("carrier to router %s: %w", k.neighbour, err)
		}
		full := open.Add(1) > int64(c.cfg.MaxStreams)
		if full {
			c.tooMany(k)
		}
		streams.Go(func() {
			defer open.Add(-1)
			c.take(ctx, k, k.own(s), full)
		})
	}
}

// tooMany tells the operator what to do, once a minute.
func (c *Carriers) tooMany(k *carrier) {
	if now := time.Now(); now.Sub(k.refused) >= time.Minute {
		k.refused = now
		c.cfg.Logger.Warn("a connection takes no more streams: there are too many nodes on both sides of it. "+remedy, "neighbour", k.neighbour, "streams", c.cfg.MaxStreams)
	}
}

// remedy is what helps where two large parts of a network are joined by one carrier.
const remedy = "Join them by more connectors, from other nodes, or make nodes that keep nothing edges"

// greet has both ends say who they are.
func (c *Carriers) greet(nc net.Conn, dialled bool, cost uint32) (other greeting, err error) {
	if err := nc.SetDeadline(time.Now().Add(c.cfg.Patience)); err != nil {
		return other, err
	}
	own := greeting{Router: c.cfg.Router, Network: c.cfg.Network, Version: version, Cost: cost, Start: c.cfg.Start}
	if dialled {
		if _, err := io.WriteString(nc, Preface); err != nil {
			return other, err
		}
	}
	if err := write(nc, &own); err != nil {
		return other, err
	}
	if err := read(nc, &other); err != nil {
		return other, fmt.Errorf("the other end does not say who it is: %w", err)
	}
	switch {
	case other.Network != own.Network:
		return other, fmt.Errorf("router %q is of network %q, this one is of %q", other.Router, other.Network, own.Network)
	case other.Version != own.Version:
		return other, fmt.Errorf("router %q speaks version %d of carriers, this one %d", other.Router, other.Version, own.Version)
	case strings.ContainsAny(other.Router, " \t\n/"):
		return other, fmt.Errorf("the other end calls itself %q: names have no blanks and slashes", other.Router)
	case other.Router == "" || other.Router == own.Router:
		return other, fmt.Errorf("the other end calls itself %q, as this router does: names must differ", other.Router)
	}
	if c.cfg.Check != nil {
		if err := c.cfg.Check(nc, other.Router); err != nil {
			return other, fmt.Errorf("the other end calls itself %q: %w", other.Router, err)
		}
	}
	return other, nc.SetDeadline(time.Time{})
}

func (c *Carriers) session(nc net.Conn, dialled bool) (*yamux.Session, error) {
	cfg := yamux.DefaultConfig()
	cfg.EnableKeepAlive = false                                           // see watch
	cfg.ConnectionWriteTimeout = c.cfg.Patience / looks / 2               // of a ping, which is to be followed by the next before the other end is impatient
	cfg.MaxStreamWindowSize = cfg.InitialStreamWindowSize                 // it would grow to 16 MiB
	cfg.MaxIncomingStreams = uint32(c.cfg.MaxStreams + cfg.AcceptBacklog) // serve refuses those with a word, and yamux more than these without
	cfg.LogOutput = slog.NewLogLogger(c.cfg.Logger.Handler(), slog.LevelDebug).Writer()
	if dialled {
		return yamux.Client(nc, cfg, nil)
	}
	return yamux.Server(nc, cfg, nil)
}

func (c *Carriers) add(k *carrier) {
	c.mu.Lock()
	first := !slices.ContainsFunc(c.all[k.neighbour], func(x *carrier) bool { return !x.session.IsClosed() }) // one that is broken may not be over yet
	c.all[k.neighbour] = append(c.all[k.neighbour], k)
	c.mu.Unlock()
	if first {
		c.cfg.OnChange(k.neighbour, true)
	}
}

func (c *Carriers) remove(k *carrier) {
	c.mu.Lock()
	rest := slices.DeleteFunc(slices.Clone(c.all[k.neighbour]), func(x *carrier) bool { return x == k })
	if c.all[k.neighbour] = rest; len(rest) == 0 {
		delete(c.all, k.neighbour)
	}
	c.mu.Unlock()
	if len(rest) == 0 {
		c.cfg.OnChange(k.neighbour, false)
	}
}

// Cost is what the cheapest carrier to a neighbour costs, 0 if there is none.
func (c *Carriers) Cost(neighbour string) uint32 {
	if k := c.to(neighbour); k != nil {
		return k.cost
	}
	return 0
}

// Written is how many bytes have gone to a neighbour on the carriers that there are.
func (c *Carriers) Written(neighbour string) (bytes uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, k := range c.all[neighbour] {
		bytes += k.nc.written.Load()
	}
	return bytes
}

// to finds the cheapest carrier to a neighbour. Of two routers that have its name the one that was there first counts.
func (c *Carriers) to(neighbour string) *carrier {
	c.mu.Lock()
	defer c.mu.Unlock()
	var best *carrier
	for _, k := range c.all[neighbour] {
		if !k.session.IsClosed() && (best == nil || k.start == best.start && k.cost < best.cost) {
			best = k
		}
	}
	return best
}
