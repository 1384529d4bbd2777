package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"slices"
	"syscall"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/storage/tick"
)

const (
	// ownNameWait is how long a starting node waits for the host name of a listener to resolve to this machine.
	ownNameWait     = 5 * time.Minute
	ownNameRetry    = 500 * time.Millisecond
	ownNameLogEvery = 30 * time.Second
)

// listenTCP listens on address. Its errors begin with key, the name of the address's setting.
//
// If the host is a name that does not resolve to an address of this machine, listenTCP retries for ownNameWait. On Kubernetes, a
// pod's DNS record may be missing, or point to the previous pod, for some time after the pod has started.
func listenTCP(ctx context.Context, log *slog.Logger, key, address string,
	bind func(ctx context.Context, network, address string) (net.Listener, error)) (net.Listener, error) {
	host, _, _ := net.SplitHostPort(address)
	var logged time.Time
	for start := time.Now(); ; {
		l, err := bind(ctx, "tcp", address)
		if err == nil {
			return l, nil
		}
		var dnsErr *net.DNSError
		temporary := errors.As(err, &dnsErr) || (isHostName(host) && errors.Is(err, syscall.EADDRNOTAVAIL))
		err = fmt.Errorf("%s: cannot listen on %s: %w", key, address, explainListenError(err))
		if !temporary || time.Since(start) > ownNameWait {
			return nil, err
		}
		if time.Since(logged) > ownNameLogEvery && ctx.Err() == nil {
			logged = time.Now()
			log.Warn("waiting for a host name to resolve to this machine", "host", host, "error", err)
		}
		if !tick.Sleep(ctx, ownNameRetry) {
			return nil, fmt.Errorf("%s: waiting for %s to resolve: %w", key, host, ctx.Err())
		}
	}
}

// explainListenError adds the remedy to an error from net.Listen.
func explainListenError(err error) error {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		err = op.Err
	}
	const wildcard = "listen on 0.0.0.0 (for the addresses in cluster.nodes, set cluster.bind)"
	var dnsErr *net.DNSError
	switch {
	case errors.As(err, &dnsErr):
		return fmt.Errorf("%w; check the name and the name server, or %s", err, wildcard)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return fmt.Errorf("%w; the address does not belong to this machine: use one that does, or %s", err, wildcard)
	case errors.Is(err, syscall.EADDRINUSE):
		return fmt.Errorf("%w; is another node running? Stop the process that has the port, or choose another", err)
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w; use a port from 1024 up, or give the process CAP_NET_BIND_SERVICE", err)
	}
	return err
}

// listen binds all ports. It runs before the store is opened, so that a node that cannot get a port fails without touching its
// data.
func (n *Node) listen(ctx context.Context) (err error) {
	self, clustered := n.cfg.Self()
	s := n.sockets
	for _, l := range []struct {
		key, address string
		to           *net.Listener
		pool         *socketPool
		wanted       bool
	}{
		// Bind the cluster's ports first, because binding them may wait for this node's host name to resolve. If the client ports
		// were already open during that wait, clients would hang instead of being refused.
		{"cluster.nodes, router", n.cfg.Cluster.BindAddress(self.Router), &n.routerListener, &s.routerHandshakes, clustered},
		{"cluster.nodes, raft", n.cfg.Cluster.BindAddress(self.Raft), &n.raftListener, &s.raftHandshakes, clustered},
		{"amqp.listen", n.cfg.AMQP.Listen, &n.clientListener, &s.clientHandshakes, true},
		{"amqp.tls.listen", n.cfg.AMQP.TLS.Listen, &n.tlsListener, &s.clientHandshakes, n.cfg.AMQP.TLS.Listen != ""},
		{"amqp.websocket.listen", n.cfg.AMQP.WebSocket.Listen, &n.webListener, &s.clientHandshakes, n.cfg.AMQP.WebSocket.Listen != ""},
		{"admin.listen", n.cfg.Admin.Listen, &n.adminListener, &s.adminIdle, true},
		{"metrics.listen", n.cfg.Metrics.Listen, &n.metricsListener, &s.metrics, n.cfg.Metrics.Listen != ""},
	} {
		if l.wanted {
			if *l.to, err = n.bind(ctx, l.pool, l.key, l.address); err != nil {
				return err
			}
		}
	}
	for _, l := range n.cfg.Listeners {
		pool := &s.routerHandshakes
		if l.Role == config.RoleNormal {
			pool = &s.clientHandshakes
		}
		listener, err := n.bind(ctx, pool, "listeners", l.Address)
		if err != nil {
			return err
		}
		switch l.Role {
		case config.RoleNormal:
			n.extraClientListeners = append(n.extraClientListeners, listener)
		case config.RoleEdge:
			n.edgeListeners = append(n.edgeListeners, listener)
		default:
			n.interRouterListeners = append(n.interRouterListeners, router.Listener{Listener: listener, Cost: uint32(l.Cost)})
		}
	}
	return nil
}

// bind returns a listener that counts each new connection against pool, a bounded set of sockets (see sockets.go). Node.Close
// closes the listener.
func (n *Node) bind(ctx context.Context, pool *socketPool, key, address string) (net.Listener, error) {
	l, err := listenTCP(ctx, n.log, key, address, n.host.Listen)
	if err != nil {
		return nil, err
	}
	n.bound = append(n.bound, l)
	if _, usesDescriptors := l.(*net.TCPListener); !usesDescriptors {
		return l, nil
	}
	pooled := pooledListener{Listener: l, pools: n.sockets, pool: pool}
	switch pool {
	case &n.sockets.clientHandshakes:
		pooled.proxies = n.cfg.AMQP.TrustedProxies
		return newAcceptQueue(pooled), nil
	case &n.sockets.adminIdle:
		pooled.proxies = n.cfg.Admin.TrustedProxies
	case &n.sockets.metrics:
		pooled.proxies = slices.Concat(n.cfg.AMQP.TrustedProxies, n.cfg.Admin.TrustedProxies)
	}
	return pooled, nil
}
