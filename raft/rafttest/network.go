package rafttest

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"
)

// Network is an in-memory network that connects hosts by name. Each ordered pair of hosts is a link. Bytes sent over a blocked
// link arrive when the link is unblocked, as with TCP retransmission, so a stream never has a gap.
//
// An address is a host's name, or host:port for a host with several listeners.
type Network struct {
	mu           sync.Mutex
	links        map[[2]string]*link
	listeners    map[string]*listener
	conns        map[*conn]struct{}
	unplugged    map[string]bool
	blockedPorts map[route]bool
	rates        map[string]int // by dialed address; see SetRate
	delay        time.Duration
}

// route identifies the connections that one host makes to one address.
type route struct{ from, address string }

// link is one direction between two hosts.
type link struct {
	ends    [2]string
	blocked bool
	delay   time.Duration
	mtu     int // largest write that gets through, in bytes; 0 for no limit
	pipes   map[*pipe]struct{}
	up      chan struct{} // closed and replaced when the link is unblocked
}

// NewNetwork returns a network with all links up.
func NewNetwork() *Network {
	return &Network{links: map[[2]string]*link{}, listeners: map[string]*listener{}, conns: map[*conn]struct{}{},
		unplugged: map[string]bool{}, rates: map[string]int{}, blockedPorts: map[route]bool{}}
}

// blockedLocked reports whether the link is blocked or either host is unplugged.
func (n *Network) blockedLocked(l *link) bool {
	return l.blocked || n.unplugged[l.ends[0]] || n.unplugged[l.ends[1]]
}

func (n *Network) linkLocked(from, to string) *link {
	l := n.links[[2]string{from, to}]
	if l == nil {
		l = &link{ends: [2]string{from, to}, pipes: map[*pipe]struct{}{}, up: make(chan struct{}), delay: n.delay}
		n.links[[2]string{from, to}] = l
	}
	return l
}

// Listen returns a listener for an address, and replaces any previous listener of that address.
func (n *Network) Listen(address string) net.Listener {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := &listener{net: n, address: address, conns: make(chan net.Conn), closed: make(chan struct{})}
	n.listeners[address] = l
	return l
}

// Dialer returns a function that dials from the given host. A dial waits while the link is blocked in either direction.
func (n *Network) Dialer(from string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, to string) (net.Conn, error) { return n.dial(ctx, from, to) }
}

func (n *Network) dial(ctx context.Context, from, address string) (net.Conn, error) {
	to, source := address, from
	if host, _, err := net.SplitHostPort(address); err == nil {
		to, source = host, net.JoinHostPort(from, "49152")
	}
	for {
		n.mu.Lock()
		out, back := n.linkLocked(from, to), n.linkLocked(to, from)
		up := out.up
		mayLeave := !n.blockedLocked(out) && !n.blockedPorts[route{from, address}]
		if mayLeave {
			up = back.up
		}
		if mayLeave && !n.blockedLocked(back) {
			break // with n.mu still held
		}
		n.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil, fmt.Errorf("dial %s from %s: %w", address, from, ctx.Err())
		case <-up:
		}
	}
	l := n.listeners[address]
	if l == nil {
		n.mu.Unlock()
		return nil, fmt.Errorf("dial %s from %s: connection refused", address, from)
	}
	there, here := newPipe(n, from, to), newPipe(n, to, from)
	there.route = route{from, address}
	here.route = there.route
	there.rate = n.rates[address]
	a := &conn{net: n, local: from, remote: to, localAddr: addr(source), remoteAddr: addr(address), in: here, out: there}
	b := &conn{net: n, local: to, remote: from, localAddr: addr(address), remoteAddr: addr(source), in: there, out: here}
	a.peer, b.peer = b, a
	n.conns[a], n.conns[b] = struct{}{}, struct{}{}
	n.mu.Unlock()
	select {
	case l.conns <- b:
		return a, nil
	case <-l.closed:
		_, _ = a.Close(), b.Close()
		return nil, fmt.Errorf("dial %s from %s: connection refused", address, from)
	case <-ctx.Done():
		_, _ = a.Close(), b.Close()
		return nil, fmt.Errorf("dial %s from %s: %w", address, from, ctx.Err())
	}
}

// Block stops traffic from one host to another, in that direction only.
func (n *Network) Block(from, to string) { n.set(from, to, func(l *link) { l.blocked = true }) }

// Unblock undoes Block.
func (n *Network) Unblock(from, to string) { n.set(from, to, func(l *link) { l.blocked = false }) }

// SetPortBlocked blocks or unblocks the connections that a host makes to an address of the form host:port, like a firewall rule.
// Connections that are dialed in the opposite direction are not affected.
func (n *Network) SetPortBlocked(from, address string, isBlocked bool) {
	to, _, _ := net.SplitHostPort(address)
	n.mu.Lock()
	defer n.mu.Unlock()
	n.blockedPorts[route{from, address}] = isBlocked
	n.applyLocked(n.linkLocked(from, to))
	n.applyLocked(n.linkLocked(to, from))
}

// Unplug simulates a power loss. It stops all traffic to and from a host until Plug, regardless of the state of the links.
func (n *Network) Unplug(host string) { n.setUnplugged(host, true) }

// Plug undoes Unplug.
func (n *Network) Plug(host string) { n.setUnplugged(host, false) }

func (n *Network) setUnplugged(host string, unplugged bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.unplugged[host] = unplugged
	for _, l := range n.links {
		n.applyLocked(l)
	}
}

// Delay sets the latency from one host to another.
func (n *Network) Delay(from, to string, d time.Duration) {
	n.set(from, to, func(l *link) { l.delay = d })
}

// SetMTU makes a stream from one host to another hang at its first write of more than size bytes, as TCP does on a path that
// silently drops large packets. A size of 0 removes the limit, and the streams continue.
func (n *Network) SetMTU(from, to string, size int) {
	n.set(from, to, func(l *link) { l.mtu = size })
}

// DelayAll sets the delay of all links.
func (n *Network) DelayAll(d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.delay = d
	for _, l := range n.links {
		l.delay = d
		n.applyLocked(l)
	}
}

// Partition blocks both directions between host and each of others.
func (n *Network) Partition(host string, others ...string) {
	for _, o := range others {
		if o != host {
			n.Block(host, o)
			n.Block(o, host)
		}
	}
}

// Heal undoes Partition.
func (n *Network) Heal(host string, others ...string) {
	for _, o := range others {
		if o != host {
			n.Unblock(host, o)
			n.Unblock(o, host)
		}
	}
}

// Reset breaks all connections of a host, as a crash does.
func (n *Network) Reset(host string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		if c.local == host || c.remote == host {
			c.reset()
		}
	}
}

// SetRate limits the bytes per second that each connection can send to a listener's address. A rate of 0 removes the limit.
func (n *Network) SetRate(address string, rate int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.rates[address] = rate
	for c := range n.conns {
		if c.remoteAddr == addr(address) {
			c.out.update(func() { c.out.rate = rate })
		}
	}
}

func (n *Network) set(from, to string, f func(*link)) {
	n.mu.Lock()
	defer n.mu.Unlock()
	l := n.linkLocked(from, to)
	f(l)
	n.applyLocked(l)
}

// applyLocked copies a link's settings to its pipes. If the link is up, it also wakes the waiting dialers.
func (n *Network) applyLocked(l *link) {
	blocked := n.blockedLocked(l)
	if !blocked {
		close(l.up)
		l.up = make(chan struct{})
	}
	for p := range l.pipes {
		p.update(func() {
			p.blocked = blocked || n.blockedPorts[p.route]
			p.delay = l.delay
			p.mtu = l.mtu
		})
	}
}

func (n *Network) remove(c *conn) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.conns, c)
	// A pipe that is removed from its link can no longer be unblocked. So keep the pipes until both ends have closed, or a close
	// over a blocked link would never reach the peer.
	if _, isOpen := n.conns[c.peer]; isOpen {
		return
	}
	delete(n.linkLocked(c.local, c.remote).pipes, c.out)
	delete(n.linkLocked(c.remote, c.local).pipes, c.in)
}

type listener struct {
	net     *Network
	address string
	conns   chan net.Conn
	closed  chan struct{}
	once    sync.Once
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *listener) Close() error {
	l.once.Do(func() {
		close(l.closed)
		l.net.mu.Lock()
		defer l.net.mu.Unlock()
		if l.net.listeners[l.address] == l {
			delete(l.net.listeners, l.address)
		}
	})
	return nil
}

func (l *listener) Addr() net.Addr { return addr(l.address) }

type addr string

func (a addr) Network() string { return "memory" }
func (a addr) String() string  { return string(a) }
