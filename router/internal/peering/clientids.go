package peering

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/tick"
)

// ClientID identifies a container that wants only one connection. It is the digest of the container-id, a slash and the
// user, so the IDs of different users never conflict.
type ClientID string

// NewClientID returns the ID of a user's container.
func NewClientID(user, container string) ClientID {
	digest, _ := wire.DigestOf(container).MarshalText()
	return ClientID(string(digest) + "/" + user)
}

func (id ClientID) user() string {
	_, user, _ := strings.Cut(string(id), "/")
	return user
}

// Holder is the connection that has a client ID. Its methods must not block.
type Holder interface {
	// Probe ends the connection soon if its client is unreachable.
	Probe()
	// Displace closes the connection, because a later one has its ID.
	Displace()
}

// ClientIDs gives each client ID to one connection among the routers that are in contact.
//
// A router grants an ID from its own knowledge and then announces the claim, so connecting needs neither a round trip
// nor a quorum. Two routers can therefore grant one ID, at the same moment or during a partition. Each claim has a
// time, and a router that learns of a later claim closes its own connection. Both routers compare the same two values,
// so exactly one connection remains whatever their clocks say. The later one is preferred because the earlier one has
// usually been abandoned by a client that failed over.
type ClientIDs struct {
	peers *Peers

	mu    sync.Mutex // taken before a peer's lock
	local map[ClientID]claim
}

type claim struct {
	holder Holder
	time   int64 // Unix microseconds; positive
}

// Acquire gives id to h and reports whether it succeeded. If another connection has the ID, Acquire has that one probed
// and waits until it ends or ctx is done.
func (c *ClientIDs) Acquire(ctx context.Context, id ClientID, h Holder) bool {
	for attempt := 0; !c.grant(id, h, false); attempt++ {
		if attempt == 0 {
			// The holder may be the dead connection of this same client. Have it probed once, wherever it is.
			c.probe(id)
			c.peers.broadcast(func(p *peer) {
				if p.clientIDs[id] != 0 {
					p.probeUpdates[id] = true
				}
			})
		}
		// Poll for the release, with a pause that doubles up to 128 ms.
		if !tick.Sleep(ctx, time.Millisecond<<min(attempt, 7)) {
			return false
		}
	}
	return true
}

// ForceAcquire gives id to h, and displaces any connection that has it.
func (c *ClientIDs) ForceAcquire(id ClientID, h Holder) { c.grant(id, h, true) }

// grant gives id to h if it is free or force is set.
func (c *ClientIDs) grant(id ClientID, h Holder, force bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.local[id]
	// Find the latest claim that this router knows of. Zero means that the ID is free.
	latest := old.time
	for _, p := range c.peers.all() {
		p.mu.Lock()
		latest = max(latest, p.clientIDs[id])
		p.mu.Unlock()
	}
	if latest != 0 && !force {
		return false
	}
	if old.holder != nil {
		old.holder.Displace()
	}
	// The new claim must win against all known ones, even if another router's clock is ahead.
	now := max(time.Now().UnixMicro(), latest+1)
	c.local[id] = claim{h, now}
	c.peers.broadcast(func(p *peer) { p.announceLocked(id, now) })
	return true
}

// Release frees id, unless h has been displaced.
func (c *ClientIDs) Release(id ClientID, h Holder) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.local[id].holder == h {
		c.releaseLocked(id)
	}
}

func (c *ClientIDs) releaseLocked(id ClientID) {
	delete(c.local, id)
	c.peers.broadcast(func(p *peer) { p.announceLocked(id, 0) })
}

func (c *ClientIDs) probe(id ClientID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if h := c.local[id].holder; h != nil {
		h.Probe()
	}
}

// dropClientIDs forgets the peer's claims if they came from in, whose control link is lost.
func (p *peer) dropClientIDs(in *inbound) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.source == in {
		clear(p.clientIDs)
	}
}

// announceLocked queues a claim or a release, unless the peer may not know of its user.
func (p *peer) announceLocked(id ClientID, time int64) {
	if p.peers.local.Guard.Grant(p.name).AllowsUser(id.user()) {
		p.clientIDUpdates[id] = time
	}
}

// resend replaces the claims that a peer has, for a new control link or after the grants have changed.
func (c *ClientIDs) resend(p *peer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	clear(p.clientIDUpdates)
	p.resetClientIDs = true
	for id, x := range c.local {
		p.announceLocked(id, x.time)
	}
}

// handleControl applies the claims and probes in a control message from a peer's inbound connection. It ignores those
// for users that the peer is not granted (G13).
func (c *ClientIDs) handleControl(p *peer, from *inbound, m *control) {
	if len(m.ClientIDs) == 0 && len(m.Probes) == 0 && !m.ResetClientIDs {
		return
	}
	grant := c.peers.local.Guard.Grant(p.name)
	for id := range m.Probes {
		if grant.AllowsUser(id.user()) {
			c.probe(id)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	var lost []ClientID
	p.mu.Lock()
	if p.source != from {
		// The connection has been replaced or closed meanwhile, so its claims no longer count.
		p.mu.Unlock()
		return
	}
	if m.ResetClientIDs {
		clear(p.clientIDs)
	}
	for id, theirs := range m.ClientIDs {
		// A time of 0 releases the claim.
		if theirs <= 0 || !grant.AllowsUser(id.user()) {
			delete(p.clientIDs, id)
			continue
		}
		p.clientIDs[id] = theirs
		// The later claim wins. The names break a tie, so that both routers choose the same winner.
		ours, held := c.local[id]
		theirsWins := theirs > ours.time || (theirs == ours.time && p.name > c.peers.local.Node)
		if held && theirsWins {
			lost = append(lost, id)
		}
	}
	p.mu.Unlock()
	// Releasing locks every peer to announce it, so p.mu must be unlocked first.
	for _, id := range lost {
		c.local[id].holder.Displace()
		c.releaseLocked(id)
	}
}
