package router

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Router is one router. Make it with New, then call Run.
type Router struct {
	cfg     Config
	store   store.Store
	drain   func()
	budget  *endpoint.Budget
	metrics *metrics
	table   *table
	nodes   *nodes
	held    heldRoutes
	memory  *memoryMarks
	caps    *caps
	guests  *guests

	connections connections
	publishers  publishers
	relays      relays
	temporaries temporaries
	containers  containers
	slow        slowOutlets
	incoming    incoming
	streaming   streamOrder
	waiting     waitingAnycasts
	marks       marks
	departures  departures
	routing     sync.Mutex    // of node.route
	policies    atomic.Uint64 // how often they have changed
	ticks       atomic.Int64  // a coarse clock: how often tick has run
	sharers     sharers
	edges       edges
	uplink      *uplink // of an edge; else nil
}

// New makes a router. Its Network may be used, but nothing moves before Run.
func New(cfg Config) (*Router, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg = cfg.withDefaults()
	r := &Router{cfg: cfg, store: cfg.Store, budget: endpoint.NewBudget(cfg.Memory),
		held: heldRoutes{all: map[*route]struct{}{}, wake: make(chan struct{}, 1)}, slow: slowOutlets{all: map[*outlet]struct{}{}}, incoming: incoming{all: map[*delivery]progress{}}, waiting: waitingAnycasts{all: map[*anycast]struct{}{}},
		publishers: publishers{all: map[*publisher]struct{}{}, wake: make(chan struct{}, 1)}, relays: relays{all: map[*publisher]struct{}{}},
		temporaries: temporaries{node: cfg.Node, all: map[string]*temporary{}, others: map[string]map[endpoint.Link]struct{}{}}}
	r.departures = departures{router: r, all: map[key]map[key]*departure{}, live: map[key]map[key]*liveName{}}
	r.caps = newCaps(&cfg)
	r.guests = newGuests()
	r.memory = newMemoryMarks(r.budget, r.publishers.pressed)
	r.metrics = newMetrics(cfg.Registerer, func() float64 { return float64(r.budget.Used()) })
	r.nodes = newNodes(r)
	r.containers = containers{connections: map[key]int{}, changed: r.nodes.holds}
	r.temporaries.linked, r.temporaries.gone, r.temporaries.below = r.nodes.linked, r.nodes.gone, r.edges.linked
	r.table = newTable(cfg.Node, r.nodes.ways.want, r.nodes.ways.spread, r.anycast)
	r.temporaries.home, r.temporaries.newQueue = r.table.homeOf, r.newTempQueue
	r.table.later, r.table.latest, r.table.cost = r.nodes.ways.later, r.nodes.latest, r.nodes.ways.cost
	if cfg.Edge != nil {
		r.uplink = newUplink(r)
		r.store, r.drain, r.table.wanted = r.uplink, r.uplink.drain, r.uplink.wanted
		r.temporaries.linked, r.temporaries.gone = r.uplink.stand, r.uplink.ended
	}
	return r, nil
}

// SetStore gives the router its memory, in place of Config.Store: for a store that needs the router's Network. drain is
// called when the last client is gone, while the other nodes can still be reached; it returns when the store has
// said all that it wants to say. To be called before Run.
func (r *Router) SetStore(s store.Store, drain func()) { r.store, r.drain = s, drain }

// Run serves until ctx is done. Then it stops from the outside in: clients that come are told so, the connections of those that are
// there are closed in an orderly way (amqp:connection:forced) within Config.Drain, the store is drained, and the other nodes are
// left. To be called once.
func (r *Router) Run(ctx context.Context) error {
	clients, stopClients := context.WithCancel(context.WithoutCancel(ctx))
	defer stopClients()
	rest, stopRest := context.WithCancel(context.WithoutCancel(ctx))
	defer stopRest()
	r.store.OnAdmissionChange(r.held.changed)
	r.store.OnPressure(r.publishers.pressed)
	r.store.OnPolicy(func() {
		r.policies.Add(1)
		r.table.redistribute()
		r.edges.tell(func(h *below) { h.policies = true })
		r.reshare()
	})
	r.store.OnQueue(r.queueCreated)
	failed := make(chan error, 4+len(r.cfg.MoreClients)+len(r.cfg.MoreNodes)+len(r.cfg.Edges))
	serve := func(ctx context.Context, l net.Listener, conn func(context.Context, net.Conn)) {
		if err := accept(ctx, l, conn); err != nil {
			failed <- fmt.Errorf("accept at %s: %w", l.Addr(), err)
			stopClients()
		}
	}
	var outer, inner sync.WaitGroup
	inner.Go(func() { r.tick(rest) })
	inner.Go(func() { r.releaseHeld(rest) })
	inner.Go(func() { r.watchPressure(rest) })
	inner.Go(func() { r.nodes.run(rest) })
	if r.uplink != nil {
		inner.Go(func() { r.uplink.run(rest); r.uplink.climbs.Wait() })
	}
	for _, l := range append([]Listener{{Listener: r.cfg.Nodes}}, r.cfg.MoreNodes...) {
		if l.Listener != nil {
			inner.Go(func() {
				serve(rest, l, func(ctx context.Context, nc net.Conn) { r.nodes.accept(ctx, nc, l.Cost) })
			})
		}
	}
	for _, l := range r.cfg.Edges {
		inner.Go(func() { serve(rest, l, r.nodes.acceptEdge) })
	}
	for _, l := range append([]net.Listener{r.cfg.Clients}, r.cfg.MoreClients...) {
		outer.Go(func() {
			serve(clients, l, func(ctx context.Context, nc net.Conn) { r.client(ctx, nc, SchemeAMQP) })
		})
	}
	if r.cfg.SecureClients != nil {
		outer.Go(func() {
			serve(clients, r.cfg.SecureClients, func(ctx context.Context, nc net.Conn) { r.client(ctx, nc, SchemeAMQPS) })
		})
	}
	if r.cfg.WebSocketClients != nil {
		outer.Go(func() {
			serve(clients, r.cfg.WebSocketClients, func(ctx context.Context, nc net.Conn) { r.client(ctx, nc, webSocketScheme(nc)) })
		})
	}
	select {
	case <-ctx.Done():
		r.letClientsGo(clients)
	case <-clients.Done():
	}
	stopClients()
	outer.Wait()
	r.guests.empty() // edges: what they publish must not meet a store that is closed
	if r.drain != nil {
		r.drain()
	}
	stopRest()
	inner.Wait()
	r.held.discard()
	r.departures.forget()
	for _, q := range r.temporaries.queues() {
		q.close()
	}
	if r.uplink != nil {
		r.uplink.forget()
	}
	r.table.giveUp()
	select {
	case err := <-failed:
		return err
	default:
		return nil
	}
}

// letClientsGo has the clients leave, a few at a time.
func (r *Router) letClientsGo(ctx context.Context) {
	all := r.guests.stop()
	r.nodes.shutEntrance()
	if len(all) > 0 {
		r.cfg.Logger.Info("clients are asked to leave", "connections", len(all), "within", r.cfg.Drain)
	}
	r.guests.shed(ctx, all, r.cfg.Drain)
}

// Hurry has Run close the connections of clients at once when it stops, whatever Config.Drain says. It may be called at any time, and often.
func (r *Router) Hurry() { r.guests.hurryUp() }

// accept serves the connections that come to a listener, and returns when ctx is done and all are closed.
func accept(ctx context.Context, l net.Listener, serve func(context.Context, net.Conn)) error {
	stop := context.AfterFunc(ctx, func() { l.Close() })
	defer stop()
	var wg sync.WaitGroup
	defer wg.Wait()
	for pause := time.Duration(0); ; {
		nc, err := l.Accept()
		switch {
		case ctx.Err() != nil:
			if err == nil {
				nc.Close()
			}
			return nil
		case errors.Is(err, net.ErrClosed):
			return err
		case err != nil: // out of files, say: it may pass
			pause = min(max(2*pause, 5*time.Millisecond), time.Second)
			select {
			case <-ctx.Done():
			case <-time.After(pause):
			}
			continue
		}
		pause = 0
		wg.Go(func() { serve(ctx, nc) })
	}
}

// client serves a client's connection, which has come in the way that scheme names.
func (r *Router) client(ctx context.Context, nc net.Conn, scheme string) {
	silences := r.nodes.silences.Load()
	cfg := endpoint.Config{
		ContainerID: r.cfg.Node, MaxFrameSize: r.cfg.MaxFrameSize, ChannelMax: r.cfg.ChannelMax, HandleMax: r.cfg.HandleMax,
		MaxMessageSize: uint64(r.cfg.MaxMessageSize), StreamThreshold: r.cfg.StreamAbove, WindowBytes: clientWindow, IdleTimeout: r.cfg.IdleTimeout, Authenticate: r.cfg.Authenticate,
		MaxLinks: int(r.cfg.HandleMax) + 1, Budget: r.budget, TLS: r.cfg.ClientTLS,
		OfferedCapabilities: []amqp.Symbol{CapabilityRelay},
		Properties:          r.openProperties(scheme),
	}
	if scheme == SchemeWebSocket {
		cfg.TLS = nil // WSB 5: TLS is beneath HTTP, or nowhere
	}
	guest, left, ok := r.guests.enter(ctx)
	if !ok {
		r.refuseConnection(ctx, nc, cfg, refusedStopping, amqp.Errorf(amqp.ErrCondConnectionForced, "node %s is stopping: connect to another", r.cfg.Node))
		return
	}
	defer left()
	if r.caps.connections.full() {
		r.refuseConnection(guest, nc, cfg, refusedConnections, r.tooMany())
		return
	}
	h := &clients{router: r, links: map[endpoint.Link]struct{}{}, silences: silences}
	err := endpoint.Accept(nc, cfg, h).Run(guest)
	if err != nil {
		r.cfg.Logger.Debug("connection of a client ended", "remote", nc.RemoteAddr().String(), "error", err)
	}
}

// tick drops what has waited for too long, and takes back what addresses have of relays that they only block.
func (r *Router) tick(ctx context.Context) {
	t := time.NewTicker(500 * time.Millisecond)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case now := <-t.C:
			r.held.changed() // Admission.Timeout may have passed
			r.ticks.Add(1)
			r.slow.expire(now)
			for _, q := range r.temporaries.queues() {
				q.flush(nil)
			}
			r.marks.look()
			r.incoming.look(now, r.cfg.SubscriberWindow.time, r.budget.Exhausted())
			r.relays.look(now)
			r.temporaries.expire(now)
			r.waiting.push()
			r.departures.expire(now)
			r.edges.look(r.store)
			r.lookForTwins(now)
			if r.uplink != nil {
				r.uplink.look(now)
			}
		}
	}
}

// releaseHeld lets publishers go on when the store has changed its mind.
func (r *Router) releaseHeld(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.held.wake:
			r.held.release()
		}
	}
}

// anycast makes what an address needs of which each message goes to one only.
func (r *Router) anycast(a *address) *anycast {
	if d := r.store.Distribution(a.name); d.Anycast() {
		return newAnycast(r, a, d)
	}
	return nil
}

func stateOf(v verdict, err *amqp.Error) amqp.DeliveryState {
	switch v {
	case accepted:
		return amqp.Accepted{}
	case rejected:
		return amqp.Rejected{Error: err}
	case modified:
		return amqp.Modified{DeliveryFailed: true}
	}
	return amqp.Released{}
}

// Connected tells which other nodes can be reached now.
func (r *Router) Connected() map[string]bool { return r.nodes.connected() }
