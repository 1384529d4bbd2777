package router

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"math/rand/v2"
	"net"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/tunnel"
)

// Neighbours are nodes with a connection that goes through no other: those that this one has the address of, and those at the other end of a
// carrier. All others are reached by them.

func (m *nodes) newCarriers() *tunnel.Manager {
	cfg := &m.router.cfg
	return tunnel.New(tunnel.Config{
		Router: cfg.Node, Incarnation: m.start, Network: cfg.Cluster, Timeout: cfg.PeerIdleTimeout, Logger: cfg.Logger,
		Check: func(nc net.Conn, name string) error {
			if err := m.admitNode(nc, name); err != nil {
				return err
			}
			return nil
		},
		Prepare: endpoint.LimitUnsent, BytesAcked: endpoint.BytesAcked, Next: m.ways.next,
		Connect: func(ctx context.Context, neighbour string) (net.Conn, bool, error) {
			n := m.named(neighbour)
			if n == nil || n.peer.Address == "" {
				return nil, false, nil
			}
			nc, err := cfg.DialNode(ctx, n.peer)
			return nc, true, err
		},
		Accept:   func(ctx context.Context, nc net.Conn, from string) { m.serveNode(ctx, nc, m.meet(from)) },
		OnChange: func(neighbour string, _ bool) { m.meet(neighbour).look() },
		Memory:   cfg.Memory / 8,
		Count: func(bytes int64) {
			if bytes > 0 {
				m.router.budget.Charge(bytes)
			} else {
				m.router.budget.Release(-bytes)
			}
		},
	})
}

// connector keeps a carrier to who answers at an address.
func (m *nodes) connector(ctx context.Context, c Connector) {
	const least, most = 50 * time.Millisecond, 2 * time.Second
	cfg := &m.router.cfg
	failed := false
	for pause := least; ctx.Err() == nil; {
		began := time.Now()
		dial, cancel := context.WithTimeout(ctx, cfg.PeerIdleTimeout)
		nc, err := cfg.DialNode(dial, Peer{Address: c.Address})
		cancel()
		if err == nil {
			err = m.carriers.Serve(ctx, nc, true, c.Cost)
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

// accept serves what has come to the nodes' port: another node's connection to this one, a carrier, which costs so much at least, or an edge.
func (m *nodes) accept(ctx context.Context, nc net.Conn, cost uint32) {
	first, ok := m.preface(ctx, nc)
	if !ok {
		return
	}
	switch string(first) {
	case tunnel.Preface:
	case edgePreface:
		m.serveEdge(ctx, nc)
		return
	default:
		in := &inbound{nodes: m}
		endpoint.Accept(&begun{Conn: nc, first: *bytes.NewReader(first)}, m.config(), in).Run(ctx)
		return
	}
	if err := m.carriers.Serve(ctx, nc, false, cost); err != nil && ctx.Err() == nil {
		m.router.cfg.Logger.Info("a carrier has ended", "remote", nc.RemoteAddr().String(), "error", err)
	}
}

// acceptEdge serves what has come to a port for edges.
func (m *nodes) acceptEdge(ctx context.Context, nc net.Conn) {
	first, ok := m.preface(ctx, nc)
	if !ok {
		return
	}
	if string(first) != edgePreface {
		m.router.cfg.Logger.Warn("refused a connection at a port for edges", "remote", nc.RemoteAddr().String())
		nc.Close()
		return
	}
	m.serveEdge(ctx, nc)
}

// preface reads the first bytes, which say what it is. False: there are none, and the connection is closed.
func (m *nodes) preface(ctx context.Context, nc net.Conn) (first []byte, ok bool) {
	first = make([]byte, len(tunnel.Preface))
	stop := context.AfterFunc(ctx, func() { nc.Close() })
	err := nc.SetReadDeadline(time.Now().Add(m.router.cfg.PeerIdleTimeout))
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

// serveNode serves a connection that another node has dialled by a carrier.
func (m *nodes) serveNode(ctx context.Context, nc net.Conn, from *node) {
	endpoint.Accept(nc, m.carried(), &inbound{nodes: m, caller: from}).Run(ctx)
}

// carried is the configuration of a connection that goes by carriers. These notice when anybody on the way, or at its end, is gone, and it ends with them. What it says itself may be late: a heartbeat
// waits behind all that others have sent by a poor line.
func (m *nodes) carried() endpoint.Config {
	cfg := m.config()
	cfg.IdleTimeout *= 20
	cfg.HandshakeTimeout *= 10
	return cfg
}

// begun is a connection of which the beginning was read.
type begun struct {
	net.Conn
	first bytes.Reader
}

func (c *begun) Read(b []byte) (int, error) {
	if c.first.Len() > 0 {
		return c.first.Read(b)
	}
	return c.Conn.Read(b)
}

// NetConn is what is beneath.
func (c *begun) NetConn() net.Conn { return c.Conn }

// certified checks that who has shown a certificate calls itself by a name in it.
func certified(nc net.Conn, node string) error {
	for {
		if s, ok := nc.(interface{ ConnectionState() tls.ConnectionState }); ok {
			if shown := s.ConnectionState().PeerCertificates; len(shown) > 0 {
				return shown[0].VerifyHostname(node)
			}
			return nil
		}
		outer, ok := nc.(interface{ NetConn() net.Conn })
		if !ok {
			return nil
		}
		nc = outer.NetConn()
	}
}
