package peering

import (
	"maps"
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/internal/anycast"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// What another node tells this one, and what comes of it.

// handleControl takes in what the other node tells on its connection. It returns false if that is no longer the newest on which it has said anything.
func (n *peer) handleControl(from *inbound, c *control) bool {
	n.mu.Lock()
	begins := c.Full && n.source != from && (n.source == nil || n.source.seq < from.seq)
	n.mu.Unlock()
	if begins && !n.setSource(from) {
		from.conn.Abort()
		return false
	}
	n.mu.Lock()
	if n.source != from {
		n.mu.Unlock()
		return false
	}
	if c.Full {
		clear(n.services)
		n.clientAddresses = nil
		clear(n.containers)
	}
	var arrived []wire.Digest
	for id, connected := range c.Containers {
		if connected {
			n.containers[id] = struct{}{}
			arrived = append(arrived, id)
		} else {
			delete(n.containers, id)
		}
	}
	if c.Serve != nil {
		n.services = maps.Clone(c.Serve)
	}
	if c.ClientAddresses != nil {
		n.clientAddresses = c.ClientAddresses
	}
	ways := len(c.Mesh) > 0 && n.meshLink != 0
	if ways {
		n.peers.routing.receive(n.meshLink, c.Mesh)
	}
	n.mu.Unlock()
	if ways {
		n.peers.Sync()
	}
	if len(arrived) > 0 {
		n.peers.containerEpoch.Add(1)
	}
	if c.Full || c.Serve != nil {
		n.peers.changed()
	}
	for _, id := range arrived {
		n.peers.fwd.ContainerMoved(id)
	}
	n.handleAnycast(c)
	n.handleTemporaries(c)
	return true
}

// handleTemporaries takes in which temporary addresses the other node has links to, and which of its own have ended.
func (n *peer) handleTemporaries(c *control) {
	t := n.peers.fwd.Temporaries
	if c.Full {
		t.MarkStale(n.cfg.Name, time.Now())
	}
	for name, begin := range c.Linked {
		t.SetRemoteLinked(n.cfg.Name, name, begin)
	}
	for name := range c.Deleted {
		t.RemoteDeleted(name)
	}
}

// handleAnycast takes in who has messages for whom of the anycast addresses.
func (n *peer) handleAnycast(c *control) {
	if len(c.CreditRequests) == 0 && len(c.CreditGrants) == 0 {
		return
	}
	n.mu.Lock()
	direct := n.direct
	n.mu.Unlock()
	for name, s := range c.CreditRequests {
		if x := anycast.At(n.peers.fwd.Table.Find(name)); x != nil {
			x.HandleRequest(n.cfg.Name, s)
		}
	}
	for name, copies := range c.CreditGrants {
		if x := anycast.At(n.peers.fwd.Table.Find(name)); x != nil && direct != nil {
			x.HandleGrant(direct, copies)
		}
	}
}

// addInbound notes a connection that the other node has dialled.
func (n *peer) addInbound(in *inbound) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.inboundSeq++
	in.seq, in.unblocked = n.inboundSeq, len(n.inbounds) == 0
	n.inbounds = append(n.inbounds, in)
}

// afterEarlierInbounds takes a link into use when all is dealt with that has come on earlier connections, which the other node has given up: nothing is to overtake it. Those that
// bring nothing for holdAtMost have nothing more to bring, though their end does not come either; but for those of another start of the node, whose end comes soon if
// it is over, and else it is another node (twins.go).
func (n *peer) afterEarlierInbounds(in *inbound, accept func()) {
	n.mu.Lock()
	first := in.unblocked
	if !first {
		if in.deferred = append(in.deferred, accept); len(in.deferred) == 1 {
			n.waitLocked(in, n.earlierBytesLocked(in))
		}
	}
	n.mu.Unlock()
	if first {
		accept()
	}
}

// waitLocked looks again later whether connections earlier than one have brought more than that.
func (n *peer) waitLocked(in *inbound, brought uint64) {
	time.AfterFunc(forward.FlushTimeout, func() {
		n.mu.Lock()
		now := n.earlierBytesLocked(in)
		switch waits, twin := len(in.deferred) > 0, n.hasDuplicateLocked(in); {
		case waits && twin && time.Since(in.openedAt) >= n.peers.duplicateTimeout:
			n.mu.Unlock()
			in.refuseDuplicate()
			return
		case waits && (twin || now != brought):
			n.waitLocked(in, now)
			n.mu.Unlock()
			return
		}
		n.unblock(in)
	})
}

// earlierBytesLocked is how many bytes have come on earlier connections, but for heartbeats, which say nothing.
func (n *peer) earlierBytesLocked(in *inbound) (bytes uint64) {
	const heartbeat = 8
	for _, x := range n.inbounds {
		if x.seq < in.seq {
			s := x.conn.Stats()
			bytes += s.BytesIn - heartbeat*s.FramesIn
		}
	}
	return bytes
}

// unblock has a connection wait for nothing any more. It is called with mu and gives it back.
func (n *peer) unblock(in *inbound) {
	then := in.deferred
	in.unblocked, in.deferred = true, nil
	n.mu.Unlock()
	for _, accept := range then {
		accept()
	}
}

// removeInbound notes that nothing more comes on a connection that others must not overtake. It waits for no other either: a link for a large message may still come on it.
func (n *peer) removeInbound(in *inbound) {
	n.mu.Lock()
	in.unblocked, in.deferred = true, nil
	n.inbounds = slices.DeleteFunc(n.inbounds, func(x *inbound) bool { return x == in })
	if len(n.inbounds) == 0 {
		n.mu.Unlock()
		return
	}
	n.unblock(n.inbounds[0])
}

// setSource makes a connection the one whose word counts. False: the node was forgotten just now, and is to come again.
func (n *peer) setSource(in *inbound) bool {
	n.peers.contactEpoch.Add(1) // clients may have come to it and gone before
	n.peers.contactChanged()    // before it counts as heard: from then on what is remembered is believed
	n.mu.Lock()
	if n.removed {
		n.mu.Unlock()
		return false
	}
	n.source = in
	n.mu.Unlock()
	n.updateNeighbor()
	n.redial() // it is there
	return true
}

// sourceClosed forgets what the other node told: its connection is gone.
func (n *peer) sourceClosed(in *inbound) {
	n.mu.Lock()
	if n.source != in {
		n.mu.Unlock()
		return
	}
	n.peers.contactEpoch.Add(1)
	n.source, n.clientAddresses = nil, nil
	clear(n.services)
	clear(n.containers)
	clear(n.deletedUpdates)
	n.mu.Unlock()
	n.updateNeighbor()
	n.peers.contactChanged()
	n.peers.fwd.Temporaries.MarkStale(n.cfg.Name, time.Now())
	n.peers.changed()
}

// updateRoute makes the table agree with the link that leads to the other node.
func (n *peer) updateRoute() {
	n.peers.routeMu.Lock()
	defer n.peers.routeMu.Unlock()
	n.mu.Lock()
	direct, over := n.direct, n.removed
	n.mu.Unlock()
	switch {
	case over: // there may be another one of its name
	case direct == nil:
		n.peers.fwd.Table.SetPeerQueue(n.cfg.Name, nil)
	default:
		n.peers.fwd.Table.SetPeerQueue(n.cfg.Name, direct)
	}
}

// tryRemove has nothing begin with the other node any more, and nothing lead to it. False: there is a connection, so it is there.
func (n *peer) tryRemove() bool {
	n.peers.routeMu.Lock()
	defer n.peers.routeMu.Unlock()
	n.mu.Lock()
	n.removed = n.source == nil && n.control == nil && !n.packets.HasLink() && n.direct == nil
	over := n.removed
	n.mu.Unlock()
	if over {
		n.peers.fwd.Table.SetPeerQueue(n.cfg.Name, nil) // its last connection may be gone so short a time that route is still to be called
	}
	return over
}
