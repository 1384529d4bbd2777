package peering

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
)

// This file applies the state that a peer (another interior router) sends in control messages. The first message on a connection
// is "full": it holds the whole state. Later messages hold changes.
//
// A peer can have several inbound connections at once, after a reconnect or while the peer replaces a connection (handover.go).
// Invariants:
//   - Only one connection, called the source, supplies the peer's state. An older connection never replaces a newer source.
//   - The state is dropped when the source closes. Closing any other connection does not affect the state.
//   - The links of a connection are accepted only after the earlier connections have drained or fallen silent, which keeps
//     messages in order (G3).

// handleControl applies a control message, and returns true. It returns false if the message is ignored because its connection is
// not the source. If the peer has been removed, a full message also aborts the connection.
func (p *peer) handleControl(from *inbound, c *control) bool {
	p.mu.Lock()
	// A connection becomes the source with its first, full message, unless a newer connection is the source already.
	takesOver := c.Full && p.source != from && (p.source == nil || p.source.seq < from.seq)
	p.mu.Unlock()
	if takesOver && !p.setSource(from) {
		from.conn.Abort()
		return false
	}
	// Apply the member list before c.Serve, which advertises the Raft groups that the peer leads. The auth.Guard, which decides
	// which routers to trust, then knows the current members before this node follows any of those leaders.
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
	// Ignore Serve and ClientAddresses from an untrusted router. Such a router leads no Raft group. And clients are told to fail
	// over to the ClientAddresses, so the router could use that field to attract clients and collect their passwords.
	trusted := p.peers.local.Guard.Trusts(p.name)
	if c.Serve != nil && trusted {
		p.services = maps.Clone(c.Serve)
	}
	if c.ClientAddresses != nil && trusted {
		p.clientAddresses = c.ClientAddresses
	}
	// Routing messages are ignored unless the routing protocol has the peer as a direct neighbor (updateNeighbor).
	hasMesh := len(c.Mesh) > 0 && p.meshLink != 0
	if hasMesh {
		p.peers.routing.receive(p.meshLink, c.Mesh)
	}
	p.mu.Unlock()
	if hasMesh {
		// Process the routing messages at once, so that a new subscription is known before the messages that follow on this
		// connection. Sync must run without a lock.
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
		// With a new full state, the peer reports again which of this router's temporary addresses have links at the peer. Mark
		// the links that are known so far as stale, so that those that the peer does not report again expire.
		t.MarkStale(p.name, time.Now())
	}
	for name, linked := range c.Linked {
		t.SetRemoteLinked(p.name, name, linked)
	}
	for name := range c.Deleted {
		t.RemoteDeleted(name)
	}
}

// handleAnycast passes the peer's credit requests and credit grants to the balancers of the anycast (balanced and closest)
// addresses.
func (p *peer) handleAnycast(c *control) {
	if len(c.CreditRequests) == 0 && len(c.CreditGrants) == 0 {
		return
	}
	p.mu.Lock()
	direct := p.direct
	p.mu.Unlock()
	// A peer may request and grant credit only for the addresses that its auth.Grant allows (G13).
	grant := p.peers.local.Guard.Grant(p.name)
	for name, s := range c.CreditRequests {
		if x := anycast.At(p.peers.fwd.Table.Find(name)); x != nil && grant.AllowsAddress(name) {
			x.HandleRequest(p.name, s)
		}
	}
	for name, copies := range c.CreditGrants {
		// The peer's credit allows this router to send copies on p.direct, the link of the outbound connection. Ignore the credit
		// if there is no such link.
		if x := anycast.At(p.peers.fwd.Table.Find(name)); x != nil && direct != nil && grant.AllowsAddress(name) {
			x.HandleGrant(direct, copies)
		}
	}
}

func (p *peer) addInbound(in *inbound) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.inboundSeq++
	in.seq = p.inboundSeq
	in.unblocked = len(p.inbounds) == 0
	p.inbounds = append(p.inbounds, in)
}

// afterEarlierInbounds calls accept once the peer's earlier connections have been read to the end, so that messages on the new
// connection cannot overtake older messages. An earlier connection that delivers nothing for multicast.FlushTimeout counts as
// ended.
//
// That timeout does not apply to an earlier connection from a different process, as shown by inbound.start. In that case, either
// the peer has restarted and the old connection will close soon, or two routers have the same name (duplicate.go).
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

// waitLocked makes an inbound connection wait multicast.FlushTimeout for the earlier connections. received is the number of bytes
// that those connections have delivered so far. When the timer fires:
//   - If two routers may have the peer's name, the wait continues, and the connection is refused after Peers.duplicateTimeout.
//   - If the earlier connections have delivered more bytes, the wait continues.
//   - Otherwise the connection's links are accepted.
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
		// The earlier connections are silent, or this connection has been unblocked already.
		p.unblock(in)
	})
}

// earlierBytesLocked returns the bytes received on the peer's older inbound connections, not counting heartbeats.
func (p *peer) earlierBytesLocked(in *inbound) (bytes uint64) {
	const heartbeat = 8 // bytes in an empty frame; subtracted for every frame, so that heartbeats add nothing
	for _, x := range p.inbounds {
		if x.seq < in.seq {
			s := x.conn.Stats()
			bytes += s.BytesIn - heartbeat*s.FramesIn
		}
	}
	return bytes
}

// unblock accepts the deferred links of a connection. The caller must hold mu, and unblock releases mu.
func (p *peer) unblock(in *inbound) {
	accepts := in.deferred
	in.unblocked = true
	in.deferred = nil
	p.mu.Unlock()
	for _, accept := range accepts {
		accept()
	}
}

// removeInbound stops the peer's later connections from waiting for the connection in. It is called when that connection has
// closed, or when the peer has handed over to a new connection. After a handover, the old connection stays open, and the peer may
// still attach a link to it for a large message. Setting in.unblocked makes afterEarlierInbounds accept such a link at once.
func (p *peer) removeInbound(in *inbound) {
	p.mu.Lock()
	in.unblocked = true
	in.deferred = nil
	p.inbounds = slices.DeleteFunc(p.inbounds, func(x *inbound) bool { return x == in })
	if len(p.inbounds) == 0 {
		p.mu.Unlock()
		return
	}
	// Only the oldest remaining connection has no earlier connection to wait for.
	p.unblock(p.inbounds[0])
}

// setSource makes an inbound connection the source, which supplies the peer's state. It returns false if the peer has just been
// removed, in which case the other router must reconnect.
func (p *peer) setSource(in *inbound) bool {
	p.mu.Lock()
	if p.removed {
		p.mu.Unlock()
		return false
	}
	p.source = in
	if p.meshLink != 0 {
		// Routing messages may have been lost with the previous connection.
		p.peers.routing.resync(p.meshLink)
	}
	p.mu.Unlock()
	p.updateNeighbor()
	p.redial() // the peer is evidently up, so skip any backoff in dialing it
	return true
}

// sourceClosed handles the close of an inbound connection. If that connection was the source, the peer's state is dropped.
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

// updateRoute stores the link that carries direct messages to the peer, or nil, in the address table.
func (p *peer) updateRoute() {
	p.peers.routeMu.Lock()
	defer p.peers.routeMu.Unlock()
	p.mu.Lock()
	direct, removed := p.direct, p.removed
	p.mu.Unlock()
	// A removed peer must not write to the table, because the entry may belong to a new peer with the same name.
	if !removed {
		p.peers.fwd.Table.SetPeerLink(p.name, direct)
	}
}

// tryRemove marks the peer as removed and deletes the peer's link from the address table. It returns false, and removes nothing,
// if there is a connection in either direction, or the peer is a neighbor.
func (p *peer) tryRemove() bool {
	p.peers.routeMu.Lock()
	defer p.peers.routeMu.Unlock()
	p.mu.Lock()
	p.removed = p.source == nil && p.control == nil && !p.packets.HasLink() && p.direct == nil && p.meshLink == 0
	removed := p.removed
	p.mu.Unlock()
	if removed {
		// The table may still hold the last connection's link, and updateRoute does nothing for a removed peer.
		p.peers.fwd.Table.SetPeerLink(p.name, nil)
	}
	return removed
}
