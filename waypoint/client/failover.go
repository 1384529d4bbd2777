package client

// One goroutine, Client.supervise, keeps the client connected to a healthy node: a node that has a quorum and is not draining
// (about to disconnect its clients). supervise watches a link to the special address $quorum, which the node detaches when it
// stops being healthy. Publishers and consumers are unaware of nodes: when a link ends, its owner attaches a new link on the
// current connection.
//
//	The node            How the client notices          What the client does
//	dies                the connection ends             connects to another node
//	freezes             no heartbeat for IdleTimeout    connects to another node
//	loses its quorum    the link to $quorum ends        fails over as soon as another node has a quorum
//	drains              the link to $quorum ends        stays until the node disconnects, so that consumers can finish

import (
	"context"
	"errors"
	"slices"
	"time"
)

// outageLogInterval is the time between log lines while no node is reachable.
const outageLogInterval = 30 * time.Second

// supervise replaces conn whenever a failover is needed, until c.ctx ends. healthErr is why conn's node is unhealthy, or nil.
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
		// Closing the old connection ends its links. The publishers and consumers then attach on the new connection.
		conn.close(errors.New("the client has moved to " + next.conn.node.url))
		c.options.Logger.Info("posthouse: connected", "node", next.conn.node.url)
		conn = next.conn
		healthErr = next.err
	}
}

// awaitReplacement returns a new connection when conn has ended, or when conn's node lacks a quorum and another node has a
// quorum. The result has no connection if the client has stopped.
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

// awaitRecoveryOrFailover waits while conn's node is draining or lacks a quorum. If the node lacks a quorum and another node is
// healthy, the result is a connection to the healthy node. The result is empty if conn's node has recovered, or if conn has
// ended.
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
			// The node may be draining all its connections, or only this one because of its login token. The client cannot tell
			// yet, so the log line covers both cases.
			c.options.Logger.Info("posthouse: the node will close this connection; finishing the work in progress", "node", conn.node.url)
		default:
			c.options.Logger.Warn("posthouse: the node has no quorum; looking for another", "node", conn.node.url)
		}
		// Look for another node only if this node lacks a quorum. A draining node is waiting for this client's acknowledgements,
		// and leaving early would make the running jobs run twice.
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

// reconnect tries all nodes, with backoff, until a node accepts a connection. If the login is still refused after
// Client.loginGrace, reconnect stops the client, because the nodes throttle repeated failed logins.
func (c *Client) reconnect(lost *connection) dialResult {
	log := c.options.Logger
	cause := errors.Unwrap(context.Cause(lost.ctx))
	log.Warn("posthouse: lost the connection; reconnecting", "node", lost.node.url, "error", cause)
	var pause backoff
	var logged, firstRefused time.Time
	for {
		r := dialAny(c.ctx, c.nodesAfter(lost.node), c.files.reread())
		// Never stop a client that uses a token. The token may have expired only because its issuer is down, so a later token may
		// be accepted.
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

// loginGrace returns how long a refused login is retried. Credentials from files get a grace period, because a file may be half
// written, or may be replaced shortly before or after the user is changed in the cluster.
func (c *Client) loginGrace() time.Duration {
	if c.options.PasswordFile != "" || c.options.CertFile != "" {
		return c.options.Timeout
	}
	return 0
}

// nodesAfter returns all nodes, beginning with the node after n. n itself comes last, and is included because it may have
// restarted, or may be a load balancer in front of other nodes.
func (c *Client) nodesAfter(n *node) []*node {
	next := slices.Index(c.nodes, n) + 1
	return slices.Concat(c.nodes[next:], c.nodes[:next])
}
