package node

import (
	"container/list"
	"context"
	"net"
	"net/netip"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
)

// This file chooses which socket a full pool evicts (closes) to make room for a new one. See sockets.go for the pools.
//
// A pool that unauthenticated peers can enter (socketPool.open) groups its sockets by source IP address, handshake stage and
// user. The pool evicts the oldest socket of the largest group. A flood therefore evicts its own sockets, and not the sockets of
// another source, of another user, or of a client that is further along in the handshake.
//
// For example, if a full pool holds 2,000 silent sockets from one address and 48 sockets of other clients, each new connection
// evicts the oldest of the 2,000.

// socketGroup is what is known about a socket's peer. Sockets with equal values form a group.
type socketGroup struct {
	source netip.Prefix
	stage  socketStage
	user   string // empty before stageNamed, and for an unknown user
}

type socketStage uint8

const (
	stageSilent    socketStage = iota
	stageSentData              // the peer has sent data
	stageRequested             // the peer has sent the whole header of an HTTP request
	stageNamed                 // the peer has named a user, and the login is not yet verified
	stageLoggedIn
)

func (p *socketPool) groupOf(c *socket) socketGroup {
	if p.open {
		return c.group
	}
	return socketGroup{}
}

// enterPoolLocked adds the socket to p, as the newest socket of its group. The socket must not be in any pool.
func (c *socket) enterPoolLocked(p *socketPool) {
	if p.groups == nil {
		p.groups = map[socketGroup]*list.List{}
	}
	group := p.groupOf(c)
	if p.groups[group] == nil {
		p.groups[group] = list.New()
	}
	p.count++
	if c.isLarge {
		p.large++
	}
	c.pool = p
	c.element = p.groups[group].PushBack(c)
	c.entered = time.Now()
}

func (c *socket) leavePoolLocked() {
	p := c.pool
	if p == nil {
		return
	}
	group := p.groupOf(c)
	p.groups[group].Remove(c.element)
	if p.groups[group].Len() == 0 {
		delete(p.groups, group)
	}
	p.count--
	if c.isLarge {
		p.large--
	}
	c.pool = nil
}

// victim returns the socket that a full pool evicts next, and the size of that socket's group.
func (p *socketPool) victim() (victim *socket, groupSize int) {
	for _, group := range p.groups {
		oldest := group.Front().Value.(*socket)
		winsTie := group.Len() == groupSize && oldest.entered.Before(victim.entered)
		if group.Len() > groupSize || winsTie {
			victim = oldest
			groupSize = group.Len()
		}
	}
	return victim, groupSize
}

// regroup applies change to c.group, and moves the socket to the end of the resulting group in the same pool.
func (c *socket) regroup(change func(*socketGroup)) {
	c.pools.mu.Lock()
	defer c.pools.mu.Unlock()
	pool := c.pool
	c.leavePoolLocked()
	change(&c.group)
	if pool != nil {
		c.enterPoolLocked(pool)
	}
}

func (c *socket) setSource(client net.Addr) {
	c.regroup(func(g *socketGroup) { g.source = auth.Source(client.String()) })
}

func (c *socket) setStage(stage socketStage, user string) {
	c.regroup(func(g *socketGroup) {
		g.stage = stage
		g.user = user
	})
}

type socketKey struct{}

// socketContext returns the context for a connection's logins and requests. The context has a callback that updates the socket's
// stage as a login progresses. Closing or evicting the socket cancels the context, which ends a login that is waiting to be
// verified. The pools thus also bound the memory of waiting logins.
func socketContext(ctx context.Context, nc net.Conn) context.Context {
	c := unwrapSocket(nc)
	if c == nil {
		return ctx
	}
	ctx, cancel := context.WithCancel(context.WithValue(ctx, socketKey{}, c))
	c.pools.mu.Lock()
	defer c.pools.mu.Unlock()
	c.onClose = append(c.onClose, cancel)
	if c.closed {
		cancel()
	}
	return auth.WithProgress(ctx, func(user string, progress auth.Progress) {
		c.setBusy(progress == auth.Hashing)
		if progress == auth.Succeeded {
			c.setStage(stageLoggedIn, user)
		} else {
			c.setStage(stageNamed, user)
		}
	})
}
