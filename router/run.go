package router

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/storage/tick"
)

// Run serves until ctx is done or a listener fails, and must be called only once. Run then shuts down in this order:
//
//  1. Refuse new clients, and let the connected clients finish their work within Config.Drain. This step is skipped if a listener
//     has failed.
//  2. Close the client connections with amqp:connection:forced.
//  3. Wait for the store to finish its outstanding work.
//  4. Disconnect from the other nodes.
func (r *Router) Run(ctx context.Context) error {
	external, stopExternal := context.WithCancel(context.WithoutCancel(ctx))
	defer stopExternal()
	internal, stopInternal := context.WithCancel(context.WithoutCancel(ctx))
	defer stopInternal()
	r.store.OnAdmissionChange(r.fwd.Publishers.AdmissionChanged)
	r.store.OnPressure(r.fwd.Publishers.PressureChanged)
	r.store.OnPolicy(r.policyChanged)
	r.store.OnQueue(r.clients.QueueCreated)
	r.store.OnTopicLeft(r.fwd.Table.RememberTopic)
	failed := make(chan error, 4+len(r.cfg.MoreClients)+len(r.cfg.MoreNodes)+len(r.cfg.Edges))
	serve := func(ctx context.Context, l net.Listener, conn func(context.Context, net.Conn)) {
		if err := accept(ctx, l, conn); err != nil {
			failed <- fmt.Errorf("accept on %s: %w", l.Addr(), err)
			stopExternal()
		}
	}
	var outer, inner sync.WaitGroup
	r.clients.Start(internal, &inner)
	inner.Go(func() { r.tick(internal) })
	inner.Go(func() { r.fwd.Publishers.Run(internal) })
	inner.Go(func() { r.inbox.run(internal, r.cfg.Node) })
	inner.Go(func() { r.peers.Run(internal) })
	inner.Go(func() { r.edges.Run(internal) })
	if r.uplink != nil {
		inner.Go(func() { r.uplink.Run(internal) })
	}
	for _, l := range append([]Listener{{Listener: r.cfg.Nodes}}, r.cfg.MoreNodes...) {
		if l.Listener != nil {
			inner.Go(func() {
				serve(internal, l, func(ctx context.Context, nc net.Conn) { r.peers.Accept(ctx, nc, l.Cost) })
			})
		}
	}
	for _, l := range r.cfg.Edges {
		inner.Go(func() { serve(internal, l, r.peers.AcceptEdge) })
	}
	serveClients := func(l net.Listener, scheme func(net.Conn) string) {
		if l != nil {
			outer.Go(func() {
				serve(external, l, func(ctx context.Context, nc net.Conn) { r.clients.ServeClient(ctx, nc, scheme(nc)) })
			})
		}
	}
	for _, l := range append([]net.Listener{r.cfg.Clients}, r.cfg.MoreClients...) {
		serveClients(l, func(net.Conn) string { return SchemeAMQP })
	}
	serveClients(r.cfg.SecureClients, func(net.Conn) string { return SchemeAMQPS })
	serveClients(r.cfg.WebSocketClients, webSocketScheme)
	outer.Go(func() { r.clients.ServeLocal(external) })
	outer.Go(func() { r.bridges.Run(external) })

	select {
	case <-ctx.Done():
		r.clients.Drain(external)
	case <-external.Done():
	}
	stopExternal()
	outer.Wait()
	r.clients.CloseAll() // Close the edges' connections too before the store shuts down, so that no edge publishes to a closed store.
	if r.drainStore != nil {
		r.drainStore()
	}
	stopInternal()
	inner.Wait()
	r.fwd.Close()
	if r.uplink != nil {
		r.uplink.Close()
	}

	select {
	case err := <-failed:
		return err
	default:
		return nil
	}
}

// accept serves each connection of a listener on a separate goroutine. It stops accepting when ctx is done, or with an error if
// the listener has been closed. In both cases, accept returns only after all of the listener's connections have ended.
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
		case err != nil: // probably temporary, such as a lack of file descriptors, so retry with backoff
			pause = min(max(2*pause, 5*time.Millisecond), time.Second)
			tick.Sleep(ctx, pause)
			continue
		}
		pause = 0
		wg.Go(func() { serve(ctx, nc) })
	}
}

// tick drives the timeouts of all components until ctx is done.
func (r *Router) tick(ctx context.Context) {
	tick.Every(ctx, forward.TickInterval, func() {
		now := time.Now()
		r.fwd.Tick(now)
		r.anycast.Tick()
		r.edges.Tick(now)
		r.clients.Tick(now)
		if r.uplink != nil {
			r.uplink.Tick(now)
		}
	})
}

// webSocketScheme returns the scheme of a WebSocket connection.
func webSocketScheme(nc net.Conn) string {
	if _, secure := nc.(interface{ ConnectionState() tls.ConnectionState }); secure {
		return SchemeSecureWebSocket
	}
	return SchemeWebSocket
}

// SetDrained drains the router, or ends the drain. A drained router moves its clients and edges to other nodes, as at shutdown,
// and refuses new clients and edges. Connections to interior routers stay open. SetDrained may be called at any time, and does
// not block.
func (r *Router) SetDrained(drained bool) { r.clients.SetDrained(drained) }

// Drained returns the last value given to SetDrained, and the number of open connections of clients and edges.
func (r *Router) Drained() (drained bool, connections int) { return r.clients.Drained() }

// SkipDrain makes Run close all client connections at once at shutdown, regardless of Config.Drain. It may be called at
// any time, and repeatedly.
func (r *Router) SkipDrain() { r.clients.SkipDrain() }
