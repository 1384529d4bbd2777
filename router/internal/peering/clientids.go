package peering

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/storage/tick"
)

// ClientID identifies a client that has asked to be the only connection with its AMQP container-id, as a JMS client with a client
// ID does. The ID consists of the digest of the container-id, a slash and the user name, so the IDs of different users never
// conflict.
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

// Holder is the connection that holds a client ID. The methods must not block.
type Holder interface {
	// Probe checks that the client is reachable, and ends the connection soon if not.
	Probe()
	// Displace closes the connection, because a later connection has taken the client ID.
	Displace()
}

// ClientIDs ensures that each client ID belongs to one connection, among the routers that can reach each other.
//
// A claim is a router's announcement that one of its connections holds an ID. A router grants an ID if it knows of no claim to
// the ID, and then announces the new claim. Connecting therefore needs neither a round trip nor a quorum, but two routers can
// grant the same ID, at the same moment or during a partition. To resolve that, each claim has a timestamp, and a router that
// learns of a later claim closes the local connection. Both routers compare the same two timestamps, so exactly one connection
// remains even if the clocks disagree. The later claim wins because the earlier connection has usually been abandoned by a client
// that failed over.
//
// For example, during a partition router a grants an ID at time 100, and router b grants the same ID at time 105. When the
// routers reconnect and exchange claims, router a closes its client's connection.
type ClientIDs struct {
	peers *Peers

	mu    sync.Mutex // taken before a peer's lock
	local map[ClientID]claim
}

type claim struct {
	holder Holder
	time   int64 // Unix microseconds; positive
}

// Acquire gives id to h and reports whether that succeeded. If another connection holds the ID, Acquire requests a probe of that
// connection, and waits until the ID is released or ctx is done.
func (c *ClientIDs) Acquire(ctx context.Context, id ClientID, h Holder) bool {
	for attempt := 0; !c.grant(id, h, false); attempt++ {
		if attempt == 0 {
			// The holder may be a dead connection of this same client. Probe the holder once, at whichever router has the claim.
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

// ForceAcquire gives id to h, and displaces any connection that holds the ID.
func (c *ClientIDs) ForceAcquire(id ClientID, h Holder) { c.grant(id, h, true) }

// grant gives id to h if the ID is free or force is set, and reports whether h got the ID.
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
	// The new claim must win against all known claims, even if another router's clock is ahead.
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

// dropClientIDs forgets the peer's claims when the connection that supplied them has lost its control link.
func (p *peer) dropClientIDs(in *inbound) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.source == in {
		clear(p.clientIDs)
	}
}

// announceLocked queues a claim for the peer, or a release if time is 0. Nothing is queued if the peer's permissions (its
// auth.Grant) exclude the ID's user.
func (p *peer) announceLocked(id ClientID, time int64) {
	if p.peers.local.Guard.Grant(p.name).AllowsUser(id.user()) {
		p.clientIDUpdates[id] = time
	}
}

// resend queues all local claims for a peer, to replace the claims sent earlier. It is called for a new control link, and after
// the routers' permissions have changed.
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

// handleControl applies the claims and probes in a control message from a peer's inbound connection. Claims and probes for users
// outside the peer's auth.Grant are ignored, so that a router cannot disconnect users that it may not serve (G13).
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
		// The connection has been replaced or closed in the meantime, so ignore the claims.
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
	// releaseLocked locks every peer to announce the release, so p.mu must be unlocked first.
	for _, id := range lost {
		c.local[id].holder.Displace()
		c.releaseLocked(id)
	}
}
