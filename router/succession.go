package router

import (
	"context"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
)

// A connection that goes through other nodes is left for a better one as soon as there is one. What was sent on it before is still on its way, perhaps by a poor line, and nothing may be
// lost of that or come behind what is sent later. So the new one is opened beside it, and takes over when the old one is empty:
//
//	old  copies ... the last bulk, the last usual, the last urgent copy, the last body | detach of the control link |           outcomes, the rest of large messages | close
//	new  open, attach                                                                  |                            | copies ...
//
// The other node answers the detach when it has dealt with all that was in front, and then takes the new links into use (node.behind). Meanwhile what is published waits in the outlets; since they are
// emptied one after the other, urgent copies wait least.

// tryAgain is how long it takes, about, until a better way is looked for again to a node that is reached by others.
const tryAgain = time.Second

// speak returns when a connection is over, and any that has taken over from it.
func (n *node) speak(ctx context.Context, x *outbound, conns *sync.WaitGroup) error {
	for x.cost == 0 {
		next := n.better(ctx, x, conns)
		if next == nil {
			break
		}
		if !n.leave(x, next) {
			continue
		}
		if n.resting != nil {
			n.resting.conn.Close(nil) // so that there are never many of them
		}
		n.resting = x
		conns.Go(x.rest)
		x = next
	}
	<-x.over
	return x.err
}

// better opens a connection that does not go through others. nil: x is over, and there is none.
func (n *node) better(ctx context.Context, x *outbound, conns *sync.WaitGroup) *outbound {
	for {
		select {
		case <-x.over:
			return nil
		case <-time.After(tryAgain/2 + rand.N(tryAgain)):
		case <-n.awake:
		}
		n.mu.Lock()
		using := n.out == x && !x.left
		n.mu.Unlock()
		if !using {
			continue
		}
		nc, cost := n.straight(x.while)
		if nc == nil {
			continue
		}
		// Something may take connections and say nothing, as what stands in front of a node may: that is not worth leaving a way that works for.
		next := n.serve(ctx, nc, cost, conns)
		select {
		case <-next.known:
		case <-next.over:
		case <-x.over: // there may be another way by others by the time that silence has lasted too long
		}
		select {
		case <-next.known:
			return next
		default:
			next.conn.Abort()
		}
	}
}

// straight dials the other node itself; nil: it can't be reached but through others.
func (n *node) straight(ctx context.Context) (net.Conn, uint32) {
	if n.peer.Address != "" {
		if nc, err := n.reach(ctx, n.nodes.router.cfg.PeerIdleTimeout); err == nil {
			return nc, 1
		}
	}
	if cost := n.nodes.carriers.Cost(n.peer.Name); cost > 0 {
		if nc, err := n.nodes.carriers.Dial(ctx, n.peer.Name); err == nil {
			return nc, cost
		}
	}
	return nil, 0
}

// leave has a connection send what it has to, and then the next one take over. False: the next one is over before that, and x goes on.
func (n *node) leave(x, next *outbound) bool {
	n.mu.Lock()
	control, waypoint, direct := x.control, x.waypoint, x.direct
	n.mu.Unlock()
	written := func(s *endpoint.Sender) func() bool {
		return func() bool { n, _ := s.Queued(); return n == 0 }
	}
	moves := true
	for _, o := range direct.links() {
		o.holdBack(true)
		moves = moves && x.wait(next, written(o.sender))
	}
	n.mu.Lock()
	n.bodies.held = n.out == x && !x.left // one that is broken is left already, and nobody would let go what is held for another
	n.mu.Unlock()
	moves = moves && x.wait(next, written(waypoint))
	select {
	case <-next.over:
		n.mu.Lock()
		n.bodies.held = false
		n.flushLocked(nil)
		n.mu.Unlock()
		for _, o := range direct.links() {
			o.holdBack(false)
		}
		return false
	default:
	}
	control.Detach(true, nil)
	moves = moves && x.wait(next, func() bool {
		n.mu.Lock()
		defer n.mu.Unlock()
		return x.left
	})
	if !moves {
		x.conn.Abort() // or what is still on it would come behind the next
	}
	return true
}

// glance is how often a connection that is being left is looked at.
const glance = 5 * time.Millisecond

// wait waits for something, for as long as the connection gets on, and there is another one. It returns false
// when that has taken nothing for as long as a copy may wait.
func (x *outbound) wait(next *outbound, done func() bool) bool {
	passed, since := uint64(0), time.Now()
	for !done() {
		now := time.Now()
		if n := x.conn.BytesAcked(); moved(passed, n) {
			passed, since = n, now
		}
		if now.Sub(since) >= x.node.nodes.router.cfg.NodeWindow.time {
			return false
		}
		select {
		case <-x.over:
			return true
		case <-next.over:
			return true
		case <-time.After(glance):
		}
	}
	return true
}

// rest closes a connection from which another one has taken over, when there is an outcome of all that has gone out on it, and large messages are through.
func (x *outbound) rest() {
	for x.busy() {
		select {
		case <-x.over:
			return
		case <-time.After(20 * glance):
		}
	}
	x.conn.Close(nil)
}

func (x *outbound) busy() bool {
	return slices.ContainsFunc(x.direct.links(), (*outlet).awaits) || x.streams.busy()
}
