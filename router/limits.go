package router

import (
	"context"
	"net"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// caps are what the clients of this node may have together.
type caps struct {
	connections, links places
}

func newCaps(c *Config) *caps {
	return &caps{connections: places{most: int64(c.MaxConnections)}, links: places{most: int64(c.MaxLinks)}}
}

// places are so many places, of which some are taken.
type places struct {
	most  int64
	taken atomic.Int64
}

// take takes a place if there is one.
func (p *places) take() bool {
	if p.taken.Add(1) > p.most {
		p.taken.Add(-1)
		return false
	}
	return true
}

// full tells whether there is none.
func (p *places) full() bool { return p.taken.Load() >= p.most }

// leave gives a place back.
func (p *places) leave() { p.taken.Add(-1) }

// tooMany is what one connection too many is told.
func (r *Router) tooMany() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
		"node %s has %d connections of clients, and takes no more (amqp.max-connections)", r.cfg.Node, r.cfg.MaxConnections)
}

// admitClient takes a connection slot for a client that has opened. It returns false if there is none.
func (r *Router) admitClient(nc net.Conn) bool {
	if !r.limits.connections.take() {
		return false
	}
	if !r.cfg.Admit(nc, ConnClient) {
		r.limits.connections.leave()
		return false
	}
	return true
}

// refuseConnection lets a client in as far as to tell it why it can't stay (2.4.3: open, and close behind it).
func (r *Router) refuseConnection(ctx context.Context, nc net.Conn, cfg endpoint.Config, what string, why *amqp.Error) {
	r.metrics.refused.WithLabelValues(what).Inc()
	// What it says of itself does not matter.
	cfg.Authenticate = &endpoint.Authentication{Anonymous: true, AllowNoSASL: true, Check: func(_, user, _ string) (string, error) { return user, nil }}
	err := endpoint.Accept(nc, cfg, refusal{err: why}).Run(ctx)
	r.cfg.Logger.Debug("a client's connection was refused", "what", what, "remote", nc.RemoteAddr().String(), "error", err)
}

// refusal is the handler of connections that are refused.
type refusal struct {
	endpoint.BaseHandler
	err *amqp.Error
}

// Opened closes the connection.
func (r refusal) Opened(c *endpoint.Conn, _ *amqp.Open) { c.Close(r.err) }

// admitRouter passes the connection of another router to Config.Admit.
func (r *Router) admitRouter(nc net.Conn, member bool) bool {
	if member {
		return r.cfg.Admit(nc, ConnMember)
	}
	return r.cfg.Admit(nc, ConnRouter)
}
