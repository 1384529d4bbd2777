package router

import (
	"context"
	"net"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
)

// clientLimits bounds the connections and links of all clients together.
type clientLimits struct {
	connections, links semaphore
}

func newClientLimits(c *Config) *clientLimits {
	return &clientLimits{connections: semaphore{limit: int64(c.MaxConnections)}, links: semaphore{limit: int64(c.MaxLinks)}}
}

// semaphore is a counting semaphore that never blocks.
type semaphore struct {
	limit int64
	used  atomic.Int64
}

// tryAcquire takes a slot, and returns false if none is free.
func (s *semaphore) tryAcquire() bool {
	if s.used.Add(1) > s.limit {
		s.used.Add(-1)
		return false
	}
	return true
}

// acquire takes a slot even if none is free.
func (s *semaphore) acquire() { s.used.Add(1) }

// full reports whether no slot is free.
func (s *semaphore) full() bool { return s.used.Load() >= s.limit }

// release frees a slot.
func (s *semaphore) release() { s.used.Add(-1) }

// errTooManyConnections returns the error for a connection beyond Config.MaxConnections.
func (r *Router) errTooManyConnections() *amqp.Error {
	return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
		"node %s has reached its limit of %d client connections (amqp.max-connections)", r.cfg.Node, r.cfg.MaxConnections)
}

// acquireLink takes a slot of Config.MaxLinks, or returns the error for the client.
func (r *Router) acquireLink() *amqp.Error {
	if r.limits.links.tryAcquire() {
		return nil
	}
	r.metrics.refused.WithLabelValues(refusedLinks).Inc()
	return amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
		"node %s has reached its limit of %d client links (amqp.max-node-links)", r.cfg.Node, r.cfg.MaxLinks)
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

// refuseConnection completes the handshake only to send the client an error: an open, followed by a close (2.4.3).
func (r *Router) refuseConnection(ctx context.Context, nc net.Conn, cfg endpoint.Config, what string, reason *amqp.Error) {
	r.metrics.refused.WithLabelValues(what).Inc()
	err := endpoint.Accept(nc, cfg, refusingHandler{err: reason}).Run(ctx)
	r.cfg.Logger.Debug("client connection refused", "what", what, "remote", nc.RemoteAddr().String(), "error", err)
}

// refusingHandler closes a connection with an error as soon as it opens.
type refusingHandler struct {
	endpoint.BaseHandler
	err *amqp.Error
}

// Opened implements endpoint.Handler.
func (r refusingHandler) Opened(c *endpoint.Conn, _ *amqp.Open) { c.Close(r.err) }

// admitRouter passes the connection of another router to Config.Admit.
func (r *Router) admitRouter(nc net.Conn, member bool) bool {
	if member {
		return r.cfg.Admit(nc, ConnMember)
	}
	return r.cfg.Admit(nc, ConnRouter)
}
