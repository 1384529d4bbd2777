package peering

import (
	"context"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// This file exposes internal state to the tests that drive whole routers. Product code must not use it.

// TestHooks inspects and manipulates a Peers. Unless stated otherwise, a router that is passed by name must be known.
type TestHooks struct{ m *Peers }

// Testing returns the hooks of ps.
func (ps *Peers) Testing() TestHooks { return TestHooks{ps} }

// Add makes a router known, as if reported by the routing protocol.
func (h TestHooks) Add(name string) { h.m.findOrAdd(name) }

// Forget removes a router that is neither configured nor connected.
func (h TestHooks) Forget(name string) { h.m.forget(name) }

// ForgetUnknown removes the routers that have been missing from the topology for too long, as of the given time.
func (h TestHooks) ForgetUnknown(now time.Time) { h.m.forgetUnknown(h.m.routing.table.Load(), now) }

// TickRouting runs the periodic step of the routing protocol as of now.
func (h TestHooks) TickRouting(now time.Time) { h.m.routing.step(now, true) }

// Topology returns the router's view of the network, after the address table has been updated to match.
func (h TestHooks) Topology() *mesh.Table {
	h.m.routing.stepMu.Lock()
	defer h.m.routing.stepMu.Unlock()
	return h.m.routing.table.Load()
}

// SetDuplicateTimeout overrides wire.DuplicateNameTimeout. It must be called before Run.
func (h TestHooks) SetDuplicateTimeout(d time.Duration) { h.m.duplicateTimeout = d }

// PeerState is a snapshot of the connections with another router.
type PeerState struct {
	// Out is the outbound connection in use, or nil. Switching is true while the next connection is being attached.
	Out       *outbound
	Switching bool
	Control   *endpoint.Sender
	Direct    *neighbor.Link
	Cost      uint32
	MeshLink  mesh.Link
	// Synced is true if the full state and all links to temporary addresses have been sent.
	Synced bool
	// HasInboundState is true if an inbound connection has sent the router's state. Start is the router's start time, as sent on
	// the oldest inbound connection.
	HasInboundState bool
	Start           uint64
}

// Peer returns a snapshot for a router, which is zero if the router is unknown.
func (h TestHooks) Peer(name string) PeerState {
	p := h.m.find(name)
	if p == nil {
		return PeerState{}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	s := PeerState{
		Switching: p.next != nil, Control: p.control, Direct: p.direct, Cost: p.cost, MeshLink: p.meshLink,
		Synced: p.sentFull && len(p.linkedUpdates) == 0, HasInboundState: p.source != nil,
	}
	if p.upLocked() {
		s.Out = p.out
	}
	if len(p.inbounds) > 0 {
		s.Start = p.inbounds[0].start
	}
	return s
}

// SwapControl replaces the control link to a router, and returns the previous one.
func (h TestHooks) SwapControl(name string, link *endpoint.Sender) *endpoint.Sender {
	p := h.m.find(name)
	p.mu.Lock()
	defer p.mu.Unlock()
	link, p.control = p.control, link
	return link
}

// HasTunnel reports whether a neighbor of that name has a tunnel to this router.
func (h TestHooks) HasTunnel(name string) bool { return h.m.tunnels.Cost(name) > 0 }

// DialTunnel opens an outbound connection through the tunnel to a neighbor, and reports whether the neighbor was accepted
// as the router of that name.
func (h TestHooks) DialTunnel(ctx context.Context, name string) (accepted bool, err error) {
	nc, err := h.m.tunnels.Dial(ctx, name)
	if err != nil {
		return false, err
	}
	var conns sync.WaitGroup
	defer conns.Wait()
	out := h.m.find(name).startOutbound(ctx, nc, route{}, &conns)
	select {
	case <-out.done:
		return false, nil
	case <-out.identified:
		out.conn.Abort()
		return true, nil
	}
}

// TestingConn is an outbound connection.
type TestingConn = outbound

// TestingAbort breaks the connection.
func (out *outbound) TestingAbort() { out.conn.Abort() }

// TestingHandOver replaces the connection with next.
func (out *outbound) TestingHandOver(next *outbound) { out.peer.handOver(out, next) }

// TestingBusy reports whether outcomes or large messages are outstanding.
func (out *outbound) TestingBusy() bool { return out.direct.IsBusy() }

// TestingClosed reports whether the connection has ended.
func (out *outbound) TestingClosed() bool { return out.ctx.Err() != nil }

// TestingCost returns the cost of the connection, which is 0 if it passes through other routers.
func (out *outbound) TestingCost() uint64 {
	if !out.route.isDirect() {
		return 0
	}
	return out.route.cost
}

// TestingWillMove reports whether the topology has a better route for the connection.
func (out *outbound) TestingWillMove() bool { return out.peer.cheapestRoute().replaces(out.route) }

// HasClientID reports whether another router is known to have a connection with the ID.
func (h TestHooks) HasClientID(node string, id ClientID) bool {
	p := h.m.find(node)
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.clientIDs[id] != 0
}
