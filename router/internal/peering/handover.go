package peering

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
)

// A handover replaces a tunneled connection with a connection on a cheaper path, which route.go chooses. Messages
// on the old connection may still be in flight, perhaps on a slow link, and must be neither lost nor overtaken. So the new
// connection is opened in parallel, and takes over when the old connection has drained:
//
//	old  last copies of each priority, last packets | detach control link | outcomes, streams | close
//	new  open, attach                               |                     | copies ...
//
// A copy is a client's message that is forwarded to the other router, and a stream is a large copy sent in pieces. A lane is the
// AMQP link and the queue for the copies of one priority. Packets are the traffic between the nodes' message stores (waypoints).
// The control link carries the routers' own control messages.
//
//  1. This router pauses the lanes of the neighbor.Link, and waits for each lane to write its last copies. New messages wait in
//     the lanes. The lanes are paused from the lowest priority to the highest, so that high-priority messages wait least.
//  2. This router pauses the waypoint packets and the control messages in the same way, and then detaches the control link.
//  3. The other router responds to the detach after processing all earlier frames, and then accepts the links of the new
//     connection (peer.afterEarlierInbounds).
//  4. The waiting messages move to the new connection. The old connection closes when its outcomes and streams have finished.

// redialInterval is the average time between checks for a cheaper path.
const redialInterval = time.Second

// maxDraining bounds the replaced connections to one peer, each of which a consumer can keep open by not settling a message. At the
// bound, the current connection stays on its path until that path breaks.
const maxDraining = 4

// runOutbound waits until x and every connection that replaces x have ended, and returns the last connection's error.
func (p *peer) runOutbound(ctx context.Context, x *outbound, conns *sync.WaitGroup) error {
	// No path costs less than 1.
	for x.route.cost > 1 {
		next := p.dialBetter(ctx, x, conns)
		if next == nil {
			break
		}
		if !p.handOver(x, next) {
			continue
		}
		// x takes no new messages, but still carries outcomes and large messages.
		old := x
		p.draining.Add(1)
		conns.Go(func() {
			defer p.draining.Add(-1)
			old.closeWhenIdle()
		})
		x = next
	}
	<-x.done
	return x.err
}

// dialBetter retries until the peer has identified itself on a connection with a better route. It returns nil if x ends first.
func (p *peer) dialBetter(ctx context.Context, x *outbound, conns *sync.WaitGroup) *outbound {
	var best candidate
	for {
		select {
		case <-x.done:
			return nil
		case <-time.After(redialInterval/2 + rand.N(redialInterval)):
		case <-p.wake:
		}
		p.mu.Lock()
		using := p.out == x && !x.detached
		p.mu.Unlock()
		if !using {
			// x is not active yet or is ending, so there is nothing to hand over.
			continue
		}
		if p.draining.Load() >= maxDraining {
			best = candidate{} // Nothing watches the route meanwhile, so its hold-down starts again.
			continue
		}
		nc, r := p.dialCheaper(x, &best)
		if nc == nil {
			continue
		}
		// A successful dial proves little, because a proxy may accept connections and then stay silent. So keep using x until the
		// peer has identified itself on the new connection.
		next := p.startOutbound(ctx, nc, r, conns)
		select {
		case <-next.identified:
		case <-next.done:
		case <-x.done: // Stop waiting, so that the dial loop can try another tunneled path.
		}
		// Check next.identified again, because the select above chooses at random if several cases are ready. An identified
		// connection is usable even if x has ended.
		select {
		case <-next.identified:
			return next
		default:
			next.conn.Abort()
		}
	}
}

// handOver drains the old connection x, and switches to the new connection next. If next ends before x's control link is
// detached, x stays in use and the result is false.
func (p *peer) handOver(x, next *outbound) bool {
	p.mu.Lock()
	control := x.control
	direct := x.direct
	p.mu.Unlock()
	written := func(s *endpoint.Sender) func() bool {
		return func() bool { p, _ := s.Queued(); return p == 0 }
	}
	// Pause each lane, and wait until the lane's link has written its queued messages. After one wait has timed out, the
	// remaining waits are skipped, but all lanes are still paused.
	progressing := true
	for class := endpoint.PriorityLow; class <= endpoint.PriorityHigh; class++ {
		lane := direct.Pause(class)
		progressing = progressing && x.wait(next, written(lane))
	}
	p.mu.Lock()
	// Pause the packets only if x is still the active connection. The switch to another connection is what ends the pause. If x
	// has meanwhile ended and that switch has already happened, nothing would end a pause that begins now.
	p.packets.SetPaused(p.out == x && !x.detached)
	p.mu.Unlock()
	progressing = progressing && x.wait(next, func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return p.out != x || p.packets.Written()
	})
	// A detach discards the link's unwritten messages, and the next connection would not repeat routing messages.
	p.mu.Lock()
	p.controlPaused = p.out == x && !x.detached
	p.mu.Unlock()
	progressing = progressing && x.wait(next, written(control))
	select {
	case <-next.done:
		// The new connection has failed. This is the last point at which x can resume, because x's control link is still
		// attached.
		p.mu.Lock()
		p.packets.SetPaused(false)
		p.controlPaused = false
		p.flushLocked(nil)
		p.mu.Unlock()
		direct.Resume()
		return false
	default:
	}
	// The response to the detach proves that the peer has processed all earlier frames. outbound.Detached then switches to next.
	control.Detach(true, nil)
	progressing = progressing && x.wait(next, func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		return x.detached
	})
	if !progressing {
		// The drain has timed out. Abort x, so that data still in flight on x cannot arrive after data on the new connection.
		x.conn.Abort()
	}
	return true
}

// handoverPoll is how often a draining connection is checked.
const handoverPoll = 5 * time.Millisecond

// wait polls the condition done while the old connection, out, is being drained. It returns true once the condition holds, or
// once out or next ends. It returns false if out makes no progress for Config.DrainTimeout.
func (out *outbound) wait(next *outbound, done func() bool) bool {
	acked := uint64(0)
	since := time.Now()
	for !done() {
		now := time.Now()
		if n := out.conn.BytesAcked(); multicast.Progressed(acked, n) {
			// A slow link may take any time, as long as the other end keeps acknowledging bytes.
			acked = n
			since = now
		}
		if now.Sub(since) >= out.peer.peers.cfg.DrainTimeout {
			return false
		}
		select {
		case <-out.done:
			return true
		case <-next.done:
			return true
		case <-time.After(handoverPoll):
		}
	}
	return true
}

// linger is the least time for which a replaced connection stays open. If the connection closed before the new one has delivered
// this router's full state, the peer would briefly drop that state, and remove the link from the topology (peer.sourceClosed).
const linger = 3 * time.Second

// closeWhenIdle closes a replaced connection once all its copies have outcomes and its streams have finished.
func (out *outbound) closeWhenIdle() {
	for replaced := time.Now(); time.Since(replaced) < linger || out.direct.IsBusy(); {
		select {
		case <-out.done:
			return
		case <-time.After(20 * handoverPoll):
		}
	}
	out.conn.Close(nil)
}
