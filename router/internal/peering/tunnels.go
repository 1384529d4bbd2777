package peering

import (
	"context"
	"errors"
	"io"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/syncutil"
	"github.com/posthouse/posthouse/router/internal/tunnel"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// newTunnels returns the tunnel manager, which lets this router connect to routers that it cannot dial. A tunnel is a multiplexed
// connection to a neighbor: a router that is reached directly, at a configured address or through a Connector. A connection to
// any other router is relayed from neighbor to neighbor; see package tunnel.
func (ps *Peers) newTunnels() *tunnel.Manager {
	cfg := ps.local
	return tunnel.New(tunnel.Config{
		Router: cfg.Node, Incarnation: cfg.Start, Network: cfg.Cluster, Timeout: cfg.IdleTimeout, Logger: cfg.Logger,
		Check: func(nc net.Conn, name string, dialed bool) error {
			err := ps.Admit(nc, name)
			if err == nil && ps.needsGrant(name, dialed) {
				err = cfg.CheckGrant(nc, name, true)
			}
			// err is a *amqp.Error, and a nil pointer would become a non-nil error if returned directly.
			if err != nil {
				return err
			}
			return nil
		},
		Prepare: endpoint.LimitUnsent, BytesAcked: endpoint.BytesAcked, Next: ps.routing.next,
		Connect: func(ctx context.Context, neighbor string) (net.Conn, bool, error) {
			n := ps.find(neighbor)
			if n == nil || n.address() == "" {
				return nil, false, nil
			}
			nc, err := ps.cfg.Dial(ctx, Peer{Name: neighbor, Address: n.address()})
			return nc, true, err
		},
		Accept: func(ctx context.Context, nc net.Conn, from string) {
			conn := endpoint.Accept(ps.cfg.Secure(nc, from, false), ps.tunneledConfig(), &inbound{peers: ps, expected: ps.findOrAdd(from)})
			_ = conn.Run(ctx) // the side that dials reports errors
		},
		OnChange: func(neighbor string) {
			p := ps.findOrAdd(neighbor)
			p.updateNeighbor()
			p.redial()
		},
		Memory: cfg.Budget.Limit() / 8,
		Count: func(bytes int64) {
			if bytes > 0 {
				ps.fwd.Budget.Charge(bytes)
			} else {
				ps.fwd.Budget.Release(-bytes)
			}
		},
	})
}

// needsGrant reports whether to check a neighbor's grant, the permission that a router outside the cluster needs in order to
// connect. dialed is true if this router opened the connection.
//
// A router that is itself outside the cluster skips the check for the neighbors that it dials, because such a neighbor may be its
// only way to learn the grants. A neighbor that was removed from the cluster is always checked.
func (ps *Peers) needsGrant(name string, dialed bool) bool {
	return !dialed || ps.local.Guard.Trusts(ps.local.Node) || ps.local.Guard.Removed(name)
}

// GrantsChanged disconnects the routers that are no longer admitted or trusted, sends any new member list to the remaining
// routers, and applies the new grants to the routes.
func (ps *Peers) GrantsChanged() {
	if !ps.local.Guard.TrustsAll() {
		for _, p := range ps.all() {
			p.applyTrust()
			ps.ClientIDs.resend(p)
			// Flush the client IDs queued above, and any new member list.
			p.update(func() {})
		}
	}
	ps.tunnels.Evict(func(name string, dialed bool) bool {
		return ps.needsGrant(name, dialed) && ps.local.Guard.Admit(name, true) != nil
	})
	ps.Defer(ps.fwd.Table.Reroute)
}

// runConnector keeps a tunnel connection to a connector's address, with exponential backoff, until ctx is done.
func (ps *Peers) runConnector(ctx context.Context, c Connector) {
	cfg := ps.local
	var loggedFailure, loggedRefusal bool
	syncutil.Retry(ctx, 2*time.Second, nil, func() {
		start := time.Now()
		dial, cancel := context.WithTimeout(ctx, cfg.IdleTimeout)
		nc, err := ps.cfg.Dial(dial, Peer{Address: c.Address})
		cancel()
		if err == nil {
			err = ps.tunnels.Serve(ctx, nc, true, c.Cost)
		}
		if ctx.Err() != nil {
			return
		}
		// Logging every retry would flood the log, so log only:
		//   - the first failure;
		//   - the end of a connection that was stable;
		//   - the first refusal after either event, because a router that was down may come back with another version or
		//     certificate.
		lasted := time.Since(start) > syncutil.StableAfter
		refused := !lasted && !isNetworkError(err)
		if !loggedFailure || lasted || (refused && !loggedRefusal) {
			loggedFailure = true
			loggedRefusal = refused
			cfg.Logger.Warn("connector is not connected", "address", c.Address, "error", err)
		}
	})
}

// isNetworkError reports whether a connection has failed without either end giving a reason.
func isNetworkError(err error) bool {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		return op.Op != "remote error" // a "remote error" is a TLS alert, which does give a reason
	}
	return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, context.DeadlineExceeded)
}

// Accept serves a connection to the listener for routers until the connection ends. The first bytes (the preface) distinguish a
// tunnel connection, an edge, and a plain inbound connection. cost is the minimum routing cost of a tunnel connection.
func (ps *Peers) Accept(ctx context.Context, nc net.Conn, cost uint32) {
	first, ok := ps.readPreface(ctx, nc)
	if !ok {
		return
	}
	switch string(first) {
	case tunnel.Preface:
		if err := ps.tunnels.Serve(ctx, nc, false, cost); err != nil && ctx.Err() == nil {
			ps.local.Logger.Info("tunnel connection ended", "remote", nc.RemoteAddr().String(), "error", err)
		}
	case wire.EdgePreface:
		ps.cfg.ServeEdge(ctx, nc)
	default:
		// A plain connection has no preface, so the bytes that were read belong to AMQP.
		conn := endpoint.Accept(endpoint.WithPrefix(nc, first), ps.local.PeerConfig(), &inbound{peers: ps})
		_ = conn.Run(ctx) // the side that dials reports errors
	}
}

// AcceptEdge serves a connection to an edge-only listener until the connection ends.
func (ps *Peers) AcceptEdge(ctx context.Context, nc net.Conn) {
	first, ok := ps.readPreface(ctx, nc)
	if !ok {
		return
	}
	if string(first) != wire.EdgePreface {
		ps.local.Logger.Warn("refused a connection on the edge port: not an edge", "remote", nc.RemoteAddr().String())
		nc.Close()
		return
	}
	ps.cfg.ServeEdge(ctx, nc)
}

// readPreface reads the first bytes of a connection. On failure, it closes the connection and returns false.
func (ps *Peers) readPreface(ctx context.Context, nc net.Conn) (first []byte, ok bool) {
	first = make([]byte, len(tunnel.Preface))
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	err := nc.SetReadDeadline(time.Now().Add(ps.local.IdleTimeout))
	if err == nil {
		_, err = io.ReadFull(nc, first)
	}
	stop()
	if err != nil || nc.SetReadDeadline(time.Time{}) != nil {
		nc.Close()
		return nil, false
	}
	return first, true
}

// tunneledConfig returns the configuration of an AMQP connection that runs inside a tunnel. The timeouts are long, because
// heartbeats can queue behind other traffic on a slow link. Failures are still detected, because the tunnel ends the connection
// when any router on the path fails.
func (ps *Peers) tunneledConfig() endpoint.Config {
	cfg := ps.local.PeerConfig()
	cfg.IdleTimeout *= 20
	cfg.HandshakeTimeout *= 10
	return cfg
}
