package client

// One goroutine keeps the client at a healthy node. Publishers and consumers know nothing of nodes: when their link ends, they
// attach a new one on whichever connection is current.
//
//	The node             The client notices              and then
//	dies                 the connection ends             connects to another node
//	freezes              no heartbeat for IdleTimeout    the same
//	loses its quorum     the link to $quorum ends        moves as soon as another node has a quorum
//	drains               the link to $quorum ends        stays, so that consumers can finish; the node then disconnects it

import (
	"context"
	"errors"
	"slices"
	"time"
)

// outageLogInterval is the time between log lines while no node is reachable.
const outageLogInterval = 30 * time.Second

// supervise replaces the connection whenever that helps, until c.ctx ends. trouble is why conn's node is not healthy, or nil.
func (c *Client) supervise(conn *connection, healthErr error) {
	defer close(c.supervised)
	for {
		current := conn
		stop := context.AfterFunc(c.ctx, func() { current.close(ErrClosed) })
		next := c.awaitReplacement(conn, healthErr)
		stop()
		if next.conn == nil {
			conn.close(ErrClosed)
			return
		}
		c.mu.Lock()
		c.conn = next.conn
		c.dialErr = nil
		close(c.connected)
		c.connected = make(chan struct{})
		c.mu.Unlock()
		// This ends the links, whose owners then find the new connection.
		conn.close(errors.New("the client has moved to " + next.conn.node.url))
		c.options.Logger.Info("posthouse: connected", "node", next.conn.node.url)
		conn = next.conn
		healthErr = next.err
	}
}

// awaitReplacement returns a new connection when conn has ended, or when its node lacks a quorum that another has. The result
// has no connection if the client has stopped.
func (c *Client) awaitReplacement(conn *connection, healthErr error) dialResult {
	for isHealthy := healthErr == nil; conn.isOpen(); isHealthy = true {
		if isHealthy {
			conn.awaitHealthChange()
		}
		if better := c.awaitRecoveryOrFailover(conn); better.conn != nil {
			return better
		}
	}
	if c.ctx.Err() != nil {
		return dialResult{}
	}
	return c.reconnect(conn)
}

// awaitRecoveryOrFailover waits while conn's node drains or lacks a quorum. It returns a connection to a healthy node if moving there helps. It
// returns none if conn's node has recovered, or conn has ended.
func (c *Client) awaitRecoveryOrFailover(conn *connection) dialResult {
	var pause backoff
	for attempt := 0; conn.isOpen(); attempt++ {
		healthErr := conn.checkHealth(conn.ctx)
		if healthErr == nil || !conn.isOpen() {
			break
		}
		isDraining := conn.draining.Load()
		switch {
		case attempt > 0:
		case isDraining:
			// The node drains, or only this connection does because of its token. The close will say which.
			c.options.Logger.Info("posthouse: the node will close this connection; finishing the work in progress", "node", conn.node.url)
		default:
			c.options.Logger.Warn("posthouse: the node has no quorum; looking for another", "node", conn.node.url)
		}
		// A draining node is waiting for this client's acknowledgements. Leaving now would make the running jobs run twice.
		if !isDraining {
			r := dialAny(c.ctx, c.nodesAfter(conn.node), c.files.reread())
			if r.conn != nil && r.err == nil {
				return r
			}
			r.discard()
		}
		pause.sleep(conn.ctx, nil)
	}
	return dialResult{}
}

// reconnect tries all nodes until one takes a connection. It stops the client if the login is refused, because each further
// attempt would be a failed login.
func (c *Client) reconnect(lost *connection) dialResult {
	log := c.options.Logger
	cause := errors.Unwrap(context.Cause(lost.ctx))
	log.Warn("posthouse: lost the connection; reconnecting", "node", lost.node.url, "error", cause)
	var pause backoff
	var logged, firstRefused time.Time
	for {
		r := dialAny(c.ctx, c.nodesAfter(lost.node), c.files.reread())
		// A token stays stale for as long as its issuer is down, and the next one may be accepted.
		isRefused := isLoginError(r.err) && c.options.Token == nil
		if !isRefused {
			firstRefused = time.Time{}
		} else if firstRefused.IsZero() {
			firstRefused = time.Now()
		}
		switch {
		case r.conn != nil:
			return r
		case c.ctx.Err() != nil:
			return dialResult{}
		case isRefused && time.Since(firstRefused) >= c.loginGrace():
			log.Error("posthouse: the login is no longer accepted; the client has stopped", "error", r.err)
			c.cancel(r.err)
			return dialResult{}
		case time.Since(logged) >= outageLogInterval:
			log.Warn("posthouse: no node is reachable; still trying", "error", r.err)
			logged = time.Now()
		}
		c.mu.Lock()
		c.dialErr = r.err
		c.mu.Unlock()
		pause.sleep(c.ctx, nil)
	}
}

// loginGrace returns how long a refused login is tried again. A file may be half written, or be replaced shortly before or
// after the cluster's user is changed.
func (c *Client) loginGrace() time.Duration {
	if c.options.PasswordFile != "" || c.options.CertFile != "" {
		return c.options.Timeout
	}
	return 0
}

// nodesAfter returns all nodes, beginning with the one after n. n itself comes last: it may have restarted, or be a load
// balancer in front of other nodes.
func (c *Client) nodesAfter(n *node) []*node {
	next := slices.Index(c.nodes, n) + 1
	return slices.Concat(c.nodes[next:], c.nodes[:next])
}
