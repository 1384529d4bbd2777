package peering

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
)

// A connection that goes through other nodes is left for a better one as soon as there is one. What was sent on it before is still on its way, perhaps by a poor line, and nothing may be
// lost of that or come behind what is sent later. So the new one is opened beside it, and takes over when the old one is empty:
//
//	old  copies ... the last bulk, the last usual, the last urgent copy, the last body | detach of the control link |           outcomes, the rest of large messages | close
//	new  open, attach                                                                  |                            | copies ...
//
// The other node answers the detach when it has dealt with all that was in front, and then takes the new links into use (node.behind). Meanwhile what is published waits in the outlets; since they are
// emptied one after the other, urgent copies wait least.

// redialInterval is how long it takes, about, until a better way is looked for again to a node that is reached by others.
const redialInterval = time.Second

// runOutbound returns when a connection is over, and any that has taken over from it.
func (n *peer) runOutbound(ctx context.Context, x *outbound, conns *sync.WaitGroup) error {
	for x.cost == 0 {
		next := n.dialBetter(ctx, x, conns)
		if next == nil {
			break
		}
		if !n.handOver(x, next) {
			continue
		}
		if n.draining != nil {
			n.draining.conn.Close(nil) // so that there are never many of them
		}
		n.draining = x
		conns.Go(x.closeWhenIdle)
		x = next
	}
	<-x.done
	return x.err
}

// dialBetter opens a connection that does not go through others. nil: x is over, and there is none.
func (n *peer) dialBetter(ctx context.Context, x *outbound, conns *sync.WaitGroup) *outbound {
	for {
		select {
		case <-x.done:
			return nil
		case <-time.After(redialInterval/2 + rand.N(redialInterval)):
		case <-n.wake:
		}
		n.mu.Lock()
		using := n.out == x && !x.detached
		n.mu.Unlock()
		if !using {
			continue
		}
		nc, cost := n.dialDirect(x.ctx)
		if nc == nil {
			continue
		}
		// Something may take connections and say nothing, as what stands in front of a node may: that is not worth leaving a way that works for.
		next := n.startOutbound(ctx, nc, cost, conns)
		select {
		case <-next.identified:
		case <-next.done:
		case <-x.done: // there may be another way by others by the time that silence has lasted too long
		}
		select {
		case <-next.identified:
			return next
		default:
			next.conn.Abort()
		}
	}
}

// dialDirect dials the other node itself; nil: it can't be reached but through others.
func (n *peer) dialDirect(ctx context.Context) (net.Conn, uint32) {
	if n.cfg.Address != "" {
		if nc, err := n.dialAddress(ctx, n.peers.local.IdleTimeout); err == nil {
			return nc, 1
		}
	}
	if cost := n.peers.tunnels.Cost(n.cfg.Name); cost > 0 {
		if nc, err := n.peers.tunnels.Dial(ctx, n.cfg.Name); err == nil {
			return nc, cost
		}
	}
	return nil, 0
}

// handOver has a connection send what it has to, and then the next one take over. False: the next one is over before that, and x goes on.
func (n *peer) handOver(x, next *outbound) bool {
	n.mu.Lock()
	control, waypoint, direct := x.control, x.waypoint, x.direct
	n.mu.Unlock()
	written := func(s *endpoint.Sender) func() bool {
		return func() bool { n, _ := s.Queued(); return n == 0 }
	}
	moves := true
	for _, o := range direct.ByPriority() {
		o.SetPaused(true)
		moves = moves && x.wait(next, written(o.Link))
	}
	n.mu.Lock()
	n.packets.SetPaused(n.out == x && !x.detached) // one that is broken is left already, and nobody would let go what is held for another
	n.mu.Unlock()
	moves = moves && x.wait(next, written(waypoint))
	select {
	case <-next.done:
		n.mu.Lock()
		n.packets.SetPaused(false)
		n.flushLocked(nil)
		n.mu.Unlock()
		for _, o := range direct.ByPriority() {
			o.SetPaused(false)
		}
		return false
	default:
	}
	control.Detach(true, nil)
	moves = moves && x.wait(next, func() bool {
		n.mu.Lock()
		defer n.mu.Unlock()
		return x.detached
	})
	if !moves {
		x.conn.Abort() // or what is still on it would come behind the next
	}
	return true
}

// handoverPoll is how often a connection that is being left is looked at.
const handoverPoll = 5 * time.Millisecond

// wait waits for something, for as long as the connection gets on, and there is another one. It returns false
// when that has taken nothing for as long as a copy may wait.
func (x *outbound) wait(next *outbound, done func() bool) bool {
	passed, since := uint64(0), time.Now()
	for !done() {
		now := time.Now()
		if n := x.conn.BytesAcked(); forward.Progressed(passed, n) {
			passed, since = n, now
		}
		if now.Sub(since) >= x.peer.peers.cfg.DrainTimeout {
			return false
		}
		select {
		case <-x.done:
			return true
		case <-next.done:
			return true
		case <-time.After(handoverPoll):
		}
	}
	return true
}

// closeWhenIdle closes a connection from which another one has taken over, when there is an outcome of all that has gone out on it, and large messages are through.
func (x *outbound) closeWhenIdle() {
	for x.busy() {
		select {
		case <-x.done:
			return
		case <-time.After(20 * handoverPoll):
		}
	}
	x.conn.Close(nil)
}

func (x *outbound) busy() bool {
	return slices.ContainsFunc(x.direct.ByPriority(), (*forward.SendQueue).HasUnsettled) || x.streams.Busy()
}
