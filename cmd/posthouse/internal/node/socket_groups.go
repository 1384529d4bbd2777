package node

import (
	"container/list"
	"context"
	"net"
	"net/netip"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
)

// A pool that is open to anyone sorts its sockets into groups, by all that is known of their peers. When it is full, it
// closes the oldest socket of its largest group. So a flood displaces its own sockets, and not those of another source,
// of another user, or of a client that has come further in its handshake.

// socketGroup is what is known of a socket's peer.
type socketGroup struct {
	source netip.Prefix
	stage  socketStage
	user   string // from stageNamed on; empty for an unknown user
}

type socketStage uint8

const (
	stageSilent    socketStage = iota
	stageSentData              // has sent something
	stageRequested             // has sent the whole header of an HTTP request
	stageNamed                 // has named a user, and may be waiting for its turn to log in
	stageLoggedIn
)

func (p *socketPool) groupOf(c *socket) socketGroup {
	if p.open {
		return c.group
	}
	return socketGroup{}
}

// enterPoolLocked makes the socket, which is in no pool, the newest of its group in p.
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

// victim returns the socket that a full pool closes next, and the size of its group.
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

// regroup applies a change to the socket's group.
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

// socketContext returns the context for the logins and requests of a connection. A login reports its progress through
// it. It also stops waiting when the socket is evicted, so the pools bound the memory of waiting logins.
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
