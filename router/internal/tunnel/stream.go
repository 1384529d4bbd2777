package tunnel

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/libp2p/go-yamux/v5"
)

// maxVia limits the number of transit routers of a stream, because a stream could loop while routes converge.
const maxVia = 64

// Dial opens a connection to another router within Config.Timeout. route lists the routers to pass, ending with the
// destination. Without a route, each router chooses the next hop, and Dial returns ErrNoRoute if this router knows none.
func (c *Manager) Dial(ctx context.Context, router string, route ...string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Timeout)
	defer cancel()
	return c.open(ctx, request{From: c.cfg.Router, To: router, Route: route}, "")
}

// open opens a stream to the next hop toward q.To, sends q and waits for the reply. A transit router also passes the neighbor
// that q came from, and gets ErrNoRoute if the route leads back there.
func (c *Manager) open(ctx context.Context, q request, from string) (net.Conn, error) {
	next, ok := q.To, true
	if len(q.Route) > 0 {
		next, q.Route = q.Route[0], q.Route[1:]
	} else if c.cheapestTunnel(q.To) == nil {
		next, ok = c.cfg.Next(q.To)
	}
	// While routes converge, the next hop may be a router that the stream has already crossed. Fail instead of forming a loop.
	if !ok || next == from || slices.Contains(q.Via, next) {
		return nil, fmt.Errorf("%s: %w from router %s", q.To, ErrNoRoute, c.cfg.Router)
	}
	k, err := c.tunnelTo(ctx, next)
	if err != nil {
		return nil, err
	}
	raw, err := k.session.OpenStream(ctx)
	if err != nil {
		return nil, fmt.Errorf("router %s: %w", next, err)
	}
	s := k.track(raw)
	// The I/O below takes no context, so close the stream to interrupt it when ctx ends.
	stop := context.AfterFunc(ctx, func() { s.Close() })
	var r reply
	if err = write(s, &q); err == nil {
		err = read(s, &r)
	}
	if !stop() {
		// ctx has ended, and the AfterFunc above is closing the stream. So fail, even if the reply has arrived.
		err = errors.Join(context.Cause(ctx), err)
	} else if err == nil && r.Error != "" {
		err = errors.New(r.Error)
	}
	if err != nil {
		s.Close()
		return nil, fmt.Errorf("via router %s: %w", next, err)
	}
	s.cost = uint64(k.cost) + r.Cost
	return s, nil
}

// PathCost returns the total cost of the tunnels that carry nc, which must have been returned by Dial. It omits the tunnels beyond
// a transit router of release 0.1.0.
func PathCost(nc net.Conn) uint64 { return nc.(*stream).cost }

// IsStream reports whether nc was returned by Dial or passed to Config.Accept.
func IsStream(nc net.Conn) bool {
	_, ok := nc.(*stream)
	return ok
}

// HasTimedOut reports whether nc is a stream whose tunnel was closed because the neighbor was silent for Config.Timeout. It
// covers only this router's own tunnel. If a later tunnel on the path times out, the stream ends as it does after any failure.
func HasTimedOut(nc net.Conn) bool {
	s, ok := nc.(*stream)
	return ok && s.tunnel.timedOut.Load()
}

// BytesAcked returns the number of bytes that the neighbor has acknowledged on the whole tunnel, not only on this stream.
func (s *stream) BytesAcked() (bytes uint64, ok bool) { return s.tunnel.bytesAcked(), true }

func (s *stream) Read(b []byte) (int, error) {
	n, err := s.Stream.Read(b)
	s.onRead(int64(n))
	if errors.Is(err, yamux.ErrTimeout) {
		err = os.ErrDeadlineExceeded
	}
	return n, err
}

func (s *stream) Close() error {
	s.untrack()
	s.release()
	return s.Stream.Close()
}

// tunnelTo returns the tunnel to a neighbor, and opens the tunnel if necessary. Concurrent callers share one dial.
func (c *Manager) tunnelTo(ctx context.Context, neighbor string) (*tunnel, error) {
	for {
		if k := c.cheapestTunnel(neighbor); k != nil {
			return k, nil
		}
		c.mu.Lock()
		done, busy := c.dialing[neighbor]
		if !busy {
			done = make(chan struct{})
			c.dialing[neighbor] = done
		}
		c.mu.Unlock()
		if busy {
			select {
			case <-done:
				continue // use the new tunnel, or dial if the other caller has failed
			case <-ctx.Done():
				return nil, context.Cause(ctx)
			}
		}
		var err error
		k := c.cheapestTunnel(neighbor) // another caller may have finished connecting since the check above
		if k == nil {
			k, err = c.connect(ctx, neighbor)
		}
		c.mu.Lock()
		delete(c.dialing, neighbor)
		c.mu.Unlock()
		close(done)
		return k, err
	}
}

// connect opens a tunnel to a neighbor, and serves it in the background.
func (c *Manager) connect(ctx context.Context, neighbor string) (*tunnel, error) {
	nc, can, err := c.cfg.Connect(ctx, neighbor)
	switch {
	case !can:
		return nil, fmt.Errorf("%s: %w: the tunnel has closed", neighbor, ErrNoRoute)
	case err != nil:
		return nil, fmt.Errorf("connect to router %s: %w", neighbor, err)
	}
	k, err := c.begin(ctx, nc, true, 1)
	if err != nil {
		return nil, err
	}
	// The tunnel outlives this dial, so it uses Run's context, and Run waits for it through c.dialed. Holding c.mu ensures that
	// Run has not yet begun to wait when the tunnel is added.
	c.mu.Lock()
	running := c.running
	if running != nil && running.Err() == nil {
		c.dialed.Add(1)
	} else {
		running = nil
	}
	c.mu.Unlock()
	if running == nil {
		k.session.Close()
		c.remove(k)
		return nil, fmt.Errorf("router %s is stopping", c.cfg.Router)
	}
	go func() {
		defer c.dialed.Done()
		_ = c.serve(running, k)
	}()
	return k, nil
}

// serveStream accepts or relays a stream that a neighbor has opened. If full is set, the tunnel is at Config.MaxStreams, and the
// stream is refused.
func (c *Manager) serveStream(ctx context.Context, k *tunnel, in net.Conn, full bool) {
	defer in.Close()
	var q request
	if in.SetReadDeadline(time.Now().Add(c.cfg.Timeout)) != nil || read(in, &q) != nil || in.SetReadDeadline(time.Time{}) != nil {
		return
	}
	if full {
		// Refuse with a reply instead of a reset, so that the dialer learns the reason.
		_ = in.SetWriteDeadline(time.Now().Add(c.cfg.Timeout))
		_ = write(in, &reply{Error: fmt.Sprintf("router %s accepts at most %d streams from router %s. %s",
			c.cfg.Router, c.cfg.MaxStreams, k.neighbor, remedy)})
		return
	}
	if q.To == c.cfg.Router {
		if write(in, &reply{}) == nil {
			// q.From is the name that the dialing router claims to have. This package does not verify the name.
			c.cfg.Accept(ctx, in, q.From)
		}
		return
	}
	// This is a transit router. It replies only after the next hop has replied, so a successful reply means that the destination
	// has accepted the stream.
	out, err := c.openNextHop(ctx, k, q)
	if err != nil {
		_ = write(in, &reply{Error: err.Error()})
		return
	}
	defer out.Close()
	if write(in, &reply{Cost: PathCost(out)}) == nil {
		join(ctx, in, out)
	}
}

func (c *Manager) openNextHop(ctx context.Context, k *tunnel, q request) (net.Conn, error) {
	if len(q.Via) >= maxVia {
		return nil, fmt.Errorf("%s: %w: the path exceeds %d hops", q.To, ErrNoRoute, len(q.Via))
	}
	q.Via = append(q.Via, c.cfg.Router)
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Timeout)
	defer cancel()
	return c.open(ctx, q, k.neighbor)
}

// join relays in both directions until either connection ends, and then closes both.
func join(ctx context.Context, a, b net.Conn) {
	end := func() {
		a.Close()
		b.Close()
	}
	defer context.AfterFunc(ctx, end)()
	back := make(chan struct{})
	go func() {
		defer close(back)
		defer end()
		relay(a, b)
	}()
	relay(b, a)
	end()
	<-back
}

var relayBuffers = sync.Pool{New: func() any { return new([32 << 10]byte) }}

// relay copies from one stream to another. Most streams are idle, so relay holds a buffer only while there is data to copy.
func relay(to, from net.Conn) {
	for {
		if _, err := from.Read(nil); err != nil { // In yamux, even an empty read waits for data, so this waits without holding a buffer.
			return
		}
		b := relayBuffers.Get().(*[32 << 10]byte)
		n, err := from.Read(b[:])
		if err == nil {
			_, err = to.Write(b[:n])
		}
		relayBuffers.Put(b)
		if err != nil {
			return
		}
	}
}
