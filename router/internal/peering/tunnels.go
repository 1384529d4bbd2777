package peering

import (
	"bytes"
	"context"
	"io"
	"math/rand/v2"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/tunnel"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Neighbours are nodes with a connection that goes through no other: those that this one has the address of, and those at the other end of a
// carrier. All others are reached by them.

func (m *Peers) newTunnels() *tunnel.Manager {
	cfg := m.local
	return tunnel.New(tunnel.Config{
		Router: cfg.Node, Incarnation: cfg.Start, Network: cfg.Cluster, Timeout: cfg.IdleTimeout, Logger: cfg.Logger,
		Check: func(nc net.Conn, name string) error {
			if err := m.Admit(nc, name); err != nil {
				return err
			}
			return nil
		},
		Prepare: endpoint.LimitUnsent, BytesAcked: endpoint.BytesAcked, Next: m.routing.next,
		Connect: func(ctx context.Context, neighbour string) (net.Conn, bool, error) {
			n := m.find(neighbour)
			if n == nil || n.cfg.Address == "" {
				return nil, false, nil
			}
			nc, err := m.cfg.Dial(ctx, n.cfg)
			return nc, true, err
		},
		Accept:   func(ctx context.Context, nc net.Conn, from string) { m.serveTunneled(ctx, nc, m.findOrAdd(from)) },
		OnChange: func(neighbour string, _ bool) { m.findOrAdd(neighbour).redial() },
		Memory:   cfg.Budget.Limit() / 8,
		Count: func(bytes int64) {
			if bytes > 0 {
				m.fwd.Budget.Charge(bytes)
			} else {
				m.fwd.Budget.Release(-bytes)
			}
		},
	})
}

// runConnector keeps a carrier to who answers at an address.
func (m *Peers) runConnector(ctx context.Context, c Connector) {
	const least, most = 50 * time.Millisecond, 2 * time.Second
	cfg := m.local
	failed := false
	for pause := least; ctx.Err() == nil; {
		began := time.Now()
		dial, cancel := context.WithTimeout(ctx, cfg.IdleTimeout)
		nc, err := m.cfg.Dial(dial, Peer{Address: c.Address})
		cancel()
		if err == nil {
			err = m.tunnels.Serve(ctx, nc, true, c.Cost)
		}
		if ctx.Err() != nil {
			return
		}
		if lasted := time.Since(began) > 5*time.Second; lasted || !failed {
			failed = true
			cfg.Logger.Warn("a connector has no connection", "address", c.Address, "error", err)
			if lasted {
				pause = least
			}
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause/2 + rand.N(pause)):
		}
		pause = min(2*pause, most)
	}
}

// Accept serves what has come to the nodes' port: another node's connection to this one, a carrier, which costs so much at least, or an edge.
func (m *Peers) Accept(ctx context.Context, nc net.Conn, cost uint32) {
	first, ok := m.readPreface(ctx, nc)
	if !ok {
		return
	}
	switch string(first) {
	case tunnel.Preface:
	case wire.EdgePreface:
		m.cfg.ServeEdge(ctx, nc)
		return
	default:
		in := &inbound{peers: m}
		endpoint.Accept(&prefixedConn{Conn: nc, first: *bytes.NewReader(first)}, m.local.PeerConfig(), in).Run(ctx)
		return
	}
	if err := m.tunnels.Serve(ctx, nc, false, cost); err != nil && ctx.Err() == nil {
		m.local.Logger.Info("a carrier has ended", "remote", nc.RemoteAddr().String(), "error", err)
	}
}

// AcceptEdge serves what has come to a port for edges.
func (m *Peers) AcceptEdge(ctx context.Context, nc net.Conn) {
	first, ok := m.readPreface(ctx, nc)
	if !ok {
		return
	}
	if string(first) != wire.EdgePreface {
		m.local.Logger.Warn("refused a connection at a port for edges", "remote", nc.RemoteAddr().String())
		nc.Close()
		return
	}
	m.cfg.ServeEdge(ctx, nc)
}

// readPreface reads the first bytes, which say what it is. False: there are none, and the connection is closed.
func (m *Peers) readPreface(ctx context.Context, nc net.Conn) (first []byte, ok bool) {
	first = make([]byte, len(tunnel.Preface))
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	err := nc.SetReadDeadline(time.Now().Add(m.local.IdleTimeout))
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

// serveTunneled serves a connection that another node has dialled by a carrier.
func (m *Peers) serveTunneled(ctx context.Context, nc net.Conn, from *peer) {
	endpoint.Accept(nc, m.tunneledConfig(), &inbound{peers: m, expected: from}).Run(ctx)
}

// tunneledConfig is the configuration of a connection that goes by carriers. These notice when anybody on the way, or at its end, is gone, and it ends with them. What it says itself may be late: a heartbeat
// waits behind all that others have sent by a poor line.
func (m *Peers) tunneledConfig() endpoint.Config {
	cfg := m.local.PeerConfig()
	cfg.IdleTimeout *= 20
	cfg.HandshakeTimeout *= 10
	return cfg
}

// prefixedConn is a connection of which the beginning was read.
type prefixedConn struct {
	net.Conn
	first bytes.Reader
}

func (c *prefixedConn) Read(b []byte) (int, error) {
	if c.first.Len() > 0 {
		return c.first.Read(b)
	}
	return c.Conn.Read(b)
}

// NetConn is what is beneath.
func (c *prefixedConn) NetConn() net.Conn { return c.Conn }
