package router

import (
	"context"
	"net"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// clientLimits are what the clients of this node may have together.
type clientLimits struct {
	connections, links semaphore
}

func newClientLimits(c *Config) *clientLimits {
	return &clientLimits{connections: semaphore{limit: int64(c.MaxConnections)}, links: semaphore{limit: int64(c.MaxLinks)}}
}

// semaphore are so many places, of which some are taken.
type semaphore struct {
	limit int64
	used  atomic.Int64
}

// tryAcquire takes a place if there is one.
func (p *semaphore) tryAcquire() bool {
	if p.used.Add(1) > p.limit {
		p.used.Add(-1)
		return false
	}
	return true
}

// full tells whether there is none.
func (p *semaphore) full() bool { return p.used.Load() >= p.limit }

// release gives a place back.
func (p *semaphore) release() { p.used.Add(-1) }

// errTooManyConnections is what one connection too many is told.
func (r *Router) errTooManyConnections() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
		"node %s has %d connections of clients, and takes no more (amqp.max-connections)", r.cfg.Node, r.cfg.MaxConnections)
}

// admitClient takes a connection slot for a client that has opened. It returns false if there is none.
func (r *Router) admitClient(nc net.Conn) bool {
	if !r.limits.connections.tryAcquire() {
		return false
	}
	if !r.cfg.Admit(nc, ConnClient) {
		r.limits.connections.release()
		return false
	}
	return true
}

// refuseConnection lets a client in as far as to tell it why it can't stay (2.4.3: open, and close behind it).
func (r *Router) refuseConnection(ctx context.Context, nc net.Conn, cfg endpoint.Config, what string, why *amqp.Error) {
	r.metrics.refused.WithLabelValues(what).Inc()
	// What it says of itself does not matter.
	cfg.Authenticate = &endpoint.Authentication{Anonymous: true, AllowNoSASL: true, Check: func(_, user, _ string) (string, error) { return user, nil }}
	err := endpoint.Accept(nc, cfg, refusingHandler{err: why}).Run(ctx)
	r.cfg.Logger.Debug("a client's connection was refused", "what", what, "remote", nc.RemoteAddr().String(), "error", err)
}

// refusingHandler is the handler of connections that are refused.
type refusingHandler struct {
	endpoint.BaseHandler
	err *amqp.Error
}

// Opened closes the connection.
func (r refusingHandler) Opened(c *endpoint.Conn, _ *amqp.Open) { c.Close(r.err) }

// admitRouter passes the connection of another router to Config.Admit.
func (r *Router) admitRouter(nc net.Conn, member bool) bool {
	if member {
		return r.cfg.Admit(nc, ConnMember)
	}
	return r.cfg.Admit(nc, ConnRouter)
}
