package peering

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
)

// A router can have several inbound connections at once, during a handover or after it has reconnected.
//
// Invariants:
//
//   - Only one of them, the source, supplies the router's state. An older connection never replaces a newer source.
//   - The state ends with its source. The close of any other connection leaves it alone.
//   - The links of a connection are accepted only after the earlier connections have drained or fallen silent, which
//     keeps messages in order (G3).

// handleControl applies a control message. It ignores the message and returns false unless from is the source, or
// becomes the source with this message. If the peer has been removed, a full message also aborts the connection.
func (p *peer) handleControl(from *inbound, c *control) bool {
	p.mu.Lock()
	// A connection becomes the source with its first, full message, unless a newer connection is the source already.
	takesOver := c.Full && p.source != from && (p.source == nil || p.source.seq < from.seq)
	p.mu.Unlock()
	if takesOver && !p.setSource(from) {
		from.conn.Abort()
		return false
	}
	// The list comes first, so that the Guard knows it before this node follows the sender's leaders.
	if guard := p.peers.local.Guard; c.Members != nil && guard.Trusts(p.name) {
		guard.LearnMembers(*c.Members)
	}
	p.mu.Lock()
	if p.source != from {
		p.mu.Unlock()
		return false
	}
	// The full state replaces what an earlier connection has sent.
	if c.Full {
		clear(p.services)
		p.clientAddresses = nil
		clear(p.clientIDs)
	}
	// Only members lead groups, and clients must not take their passwords to any other router on its own word.
	trusted := p.peers.local.Guard.Trusts(p.name)
	if c.Serve != nil && trusted {
		p.services = maps.Clone(c.Serve)
	}
	if c.ClientAddresses != nil && trusted {
		p.clientAddresses = c.ClientAddresses
	}
	// Routing messages count only while the router is a neighbor.
	hasMesh := len(c.Mesh) > 0 && p.meshLink != 0
	if hasMesh {
		p.peers.routing.receive(p.meshLink, c.Mesh)
	}
	p.mu.Unlock()
	if hasMesh {
		// Apply new interest before the messages that follow on this connection. Sync must run without a lock.
		p.peers.Sync()
	}
	if c.Full || c.Serve != nil {
		p.peers.changed()
	}
	p.peers.ClientIDs.handleControl(p, from, c)
	p.handleAnycast(c)
	p.handleTemporaries(c)
	return true
}

// handleTemporaries applies the updates about temporary addresses.
func (p *peer) handleTemporaries(c *control) {
	t := p.peers.fwd.Temporaries
	if c.Full {
		// The router now reports its links again. Those that it omits expire.
		t.MarkStale(p.name, time.Now())
	}
	for name, linked := range c.Linked {
		t.SetRemoteLinked(p.name, name, linked)
	}
	for name := range c.Deleted {
		t.RemoteDeleted(name)
	}
}

// handleAnycast passes credit requests and grants to the balancers.
func (p *peer) handleAnycast(c *control) {
	if len(c.CreditRequests) == 0 && len(c.CreditGrants) == 0 {
		return
	}
	p.mu.Lock()
	direct := p.direct
	p.mu.Unlock()
	// A router takes part only for the addresses that it is granted (G13).
	grant := p.peers.local.Guard.Grant(p.name)
	for name, s := range c.CreditRequests {
		if x := anycast.At(p.peers.fwd.Table.Find(name)); x != nil && grant.AllowsAddress(name) {
			x.HandleRequest(p.name, s)
		}
	}
	for name, copies := range c.CreditGrants {
		// Credit is of no use without an outbound connection to send on.
		if x := anycast.At(p.peers.fwd.Table.Find(name)); x != nil && direct != nil && grant.AllowsAddress(name) {
			x.HandleGrant(direct, copies)
		}
	}
}

// addInbound registers a connection from the router.
func (p *peer) addInbound(in *inbound) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inboundSeq++
	in.seq = p.inboundSeq
	in.unblocked = len(p.inbounds) == 0
	p.inbounds = append(p.inbounds, in)
}

// afterEarlierInbounds calls accept once the router's earlier connections have been read to their end, so that nothing
// on the new one overtakes them. An earlier connection that delivers nothing for multicast.FlushTimeout counts as ended.
// The exception is one with a different start time: either the router has restarted and it will close soon, or two
// routers have the same name (duplicate.go).
func (p *peer) afterEarlierInbounds(in *inbound, accept func()) {
	p.mu.Lock()
	first := in.unblocked
	if !first {
		in.deferred = append(in.deferred, accept)
		if len(in.deferred) == 1 { // one timer serves all of the connection's links
			p.waitLocked(in, p.earlierBytesLocked(in))
		}
	}
	p.mu.Unlock()
	if first {
		accept()
	}
}

// waitLocked checks after multicast.FlushTimeout whether the connections before in have delivered more than received
// bytes.
func (p *peer) waitLocked(in *inbound, received uint64) {
	time.AfterFunc(multicast.FlushTimeout, func() {
		p.mu.Lock()
		now := p.earlierBytesLocked(in)
		waiting := len(in.deferred) > 0
		duplicate := p.hasDuplicateLocked(in)
		switch {
		case waiting && duplicate && time.Since(in.openedAt) >= p.peers.duplicateTimeout:
			// The old connection of a restarted router would have ended by now, so two live routers have this name.
			p.mu.Unlock()
			in.refuseDuplicate()
			return
		case waiting && (duplicate || now != received):
			// An earlier connection is still delivering, or it is too early to tell a restart from a duplicate.
			p.waitLocked(in, now)
			p.mu.Unlock()
			return
		}
		// The earlier connections are silent, or in has been unblocked already.
		p.unblock(in)
	})
}

// earlierBytesLocked returns the bytes received on the connections before in, not counting heartbeats.
func (p *peer) earlierBytesLocked(in *inbound) (bytes uint64) {
	const heartbeat = 8
	for _, x := range p.inbounds {
		if x.seq < in.seq {
			s := x.conn.Stats()
			bytes += s.BytesIn - heartbeat*s.FramesIn
		}
	}
	return bytes
}

// unblock accepts the deferred links of a connection. It is called with mu held and unlocks it.
func (p *peer) unblock(in *inbound) {
	accepts := in.deferred
	in.unblocked = true
	in.deferred = nil
	p.mu.Unlock()
	for _, accept := range accepts {
		accept()
	}
}

// removeInbound records that later connections need not wait for in any more. in itself is unblocked, because a link
// for a large message may still be attached on it.
func (p *peer) removeInbound(in *inbound) {
	p.mu.Lock()
	in.unblocked = true
	in.deferred = nil
	p.inbounds = slices.DeleteFunc(p.inbounds, func(x *inbound) bool { return x == in })
	if len(p.inbounds) == 0 {
		p.mu.Unlock()
		return
	}
	// Only the oldest remaining connection has none to wait for.
	p.unblock(p.inbounds[0])
}

// setSource makes in the connection whose state counts. It returns false if the peer has just been removed; the router
// must then reconnect.
func (p *peer) setSource(in *inbound) bool {
	p.mu.Lock()
	if p.removed {
		p.mu.Unlock()
		return false
	}
	p.source = in
	p.mu.Unlock()
	p.updateNeighbor()
	p.redial() // the router is evidently up
	return true
}

// sourceClosed drops the router's state if it came from in, which has closed.
func (p *peer) sourceClosed(in *inbound) {
	p.mu.Lock()
	if p.source != in {
		p.mu.Unlock()
		return
	}
	p.source = nil
	p.clientAddresses = nil
	clear(p.services)
	clear(p.clientIDs)
	clear(p.deletedUpdates)
	p.mu.Unlock()
	p.updateNeighbor()
	p.peers.fwd.Temporaries.MarkStale(p.name, time.Now())
	p.peers.changed()
}

// updateRoute sets the router's current link in the address table.
func (p *peer) updateRoute() {
	p.peers.routeMu.Lock()
	defer p.peers.routeMu.Unlock()
	p.mu.Lock()
	direct, removed := p.direct, p.removed
	p.mu.Unlock()
	if !removed { // a new peer may have the same name

		p.peers.fwd.Table.SetPeerLink(p.name, direct)
	}
}

// tryRemove marks the peer as removed and takes it out of the address table. It fails if there is a connection in
// either direction.
func (p *peer) tryRemove() bool {
	p.peers.routeMu.Lock()
	defer p.peers.routeMu.Unlock()
	p.mu.Lock()
	p.removed = p.source == nil && p.control == nil && !p.packets.HasLink() && p.direct == nil
	removed := p.removed
	p.mu.Unlock()
	if removed {
		p.peers.fwd.Table.SetPeerLink(p.name, nil) // updateRoute may not have run yet for its last connection
	}
	return removed
}
