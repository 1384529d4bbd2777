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

// maxVia is how many routers a stream may go through. More of them means that it runs in circles, while the routers learn new ways.
const maxVia = 64

// Dial opens a stream to another router, near or far, within Config.Patience. Its error is ErrNoWay if none is known.
func (c *Carriers) Dial(ctx context.Context, router string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Patience)
	defer cancel()
	return c.open(ctx, request{From: c.cfg.Router, To: router}, "")
}

// open sends a stream on its way. It must not go back to the neighbour that it has come from.
func (c *Carriers) open(ctx context.Context, q request, from string) (net.Conn, error) {
	next, ok := q.To, c.to(q.To) != nil
	if !ok {
		next, ok = c.cfg.Next(q.To)
	}
	if !ok || next == from || slices.Contains(q.Via, next) {
		return nil, fmt.Errorf("%s: %w from router %s", q.To, ErrNoWay, c.cfg.Router)
	}
	k, err := c.carrier(ctx, next)
	if err != nil {
		return nil, err
	}
	raw, err := k.session.OpenStream(ctx)
	if err != nil {
		return nil, fmt.Errorf("router %s: %w", next, err)
	}
	s := k.own(raw)
	stop := context.AfterFunc(ctx, func() { s.Close() })
	var r reply
	if err = write(s, &q); err == nil {
		err = read(s, &r)
	}
	if !stop() {
		err = errors.Join(context.Cause(ctx), err)
	} else if err == nil && r.Error != "" {
		err = errors.New(r.Error)
	}
	if err != nil {
		s.Close()
		return nil, fmt.Errorf("by router %s: %w", next, err)
	}
	return s, nil
}

// Carries tells whether a connection is one that Dial has made or Config.Accept was given.
func Carries(nc net.Conn) bool {
	_, ok := nc.(*stream)
	return ok
}

// BytesAcked is how many bytes the carrier has taken to the neighbour, of this stream and others.
func (s *stream) BytesAcked() (bytes uint64, ok bool) { return s.on.confirmed(), true }

func (s *stream) Read(b []byte) (int, error) {
	n, err := s.Stream.Read(b)
	s.took(int64(n))
	if errors.Is(err, yamux.ErrTimeout) {
		err = os.ErrDeadlineExceeded
	}
	return n, err
}

func (s *stream) Close() error {
	s.forget()
	s.release()
	return s.Stream.Close()
}

// carrier finds the one to a neighbour, or connects. Only one at a time does so.
func (c *Carriers) carrier(ctx context.Context, neighbour string) (*carrier, error) {
	for {
		if k := c.to(neighbour); k != nil {
			return k, nil
		}
		c.mu.Lock()
		over, busy := c.wait[neighbour]
		if !busy {
			over = make(chan struct{})
			c.wait[neighbour] = over
		}
		c.mu.Unlock()
		if busy {
			select {
			case <-over:
				continue
			case <-ctx.Done():
				return nil, context.Cause(ctx)
			}
		}
		var err error
		k := c.to(neighbour) // another caller may have finished connecting since the check above
		if k == nil {
			k, err = c.connect(ctx, neighbour)
		}
		c.mu.Lock()
		delete(c.wait, neighbour)
		c.mu.Unlock()
		close(over)
		return k, err
	}
}

// connect makes a carrier to a neighbour that has none. It lives on by itself.
func (c *Carriers) connect(ctx context.Context, neighbour string) (*carrier, error) {
	nc, can, err := c.cfg.Connect(ctx, neighbour)
	switch {
	case !can:
		return nil, fmt.Errorf("%s: %w: its carrier is gone", neighbour, ErrNoWay)
	case err != nil:
		return nil, fmt.Errorf("connect to router %s: %w", neighbour, err)
	}
	k, err := c.begin(ctx, nc, true, 1)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	running := c.running
	if running != nil && running.Err() == nil {
		c.own.Add(1)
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
		defer c.own.Done()
		_ = c.serve(running, k)
	}()
	return k, nil
}

// take serves a stream that a neighbour has opened: it ends here, or is handed on. full: there are too many.
func (c *Carriers) take(ctx context.Context, k *carrier, in net.Conn, full bool) {
	defer in.Close()
	var q request
	if in.SetReadDeadline(time.Now().Add(c.cfg.Patience)) != nil || read(in, &q) != nil || in.SetReadDeadline(time.Time{}) != nil {
		return
	}
	if full {
		_ = in.SetWriteDeadline(time.Now().Add(c.cfg.Patience))
		_ = write(in, &reply{Error: fmt.Sprintf("router %s takes no more than %d streams from router %s. %s", c.cfg.Router, c.cfg.MaxStreams, k.neighbour, remedy)})
		return
	}
	if q.To == c.cfg.Router {
		if write(in, &reply{}) == nil {
			c.cfg.Accept(ctx, in, q.From)
		}
		return
	}
	out, err := c.handOn(ctx, k, q)
	if err != nil {
		_ = write(in, &reply{Error: err.Error()})
		return
	}
	defer out.Close()
	if write(in, &reply{}) == nil {
		join(ctx, in, out)
	}
}

func (c *Carriers) handOn(ctx context.Context, k *carrier, q request) (net.Conn, error) {
	if len(q.Via) >= maxVia {
		return nil, fmt.Errorf("%s: %w: it has gone through %d routers", q.To, ErrNoWay, len(q.Via))
	}
	q.Via = append(q.Via, c.cfg.Router)
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Patience)
	defer cancel()
	return c.open(ctx, q, k.neighbour)
}

// join hands on all that comes on either until one of them ends, and closes both.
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

// relays are for what is on its way from one stream to another.
var relays = sync.Pool{New: func() any { return new([32 << 10]byte) }}

// relay hands on what comes. Of thousands of streams most are idle, so it has a buffer only while there is something.
func relay(to, from net.Conn) {
	for {
		if _, err := from.Read(nil); err != nil { // yamux waits here, too
			return
		}
		b := relays.Get().(*[32 << 10]byte)
		n, err := from.Read(b[:])
		if err == nil {
			_, err = to.Write(b[:n])
		}
		relays.Put(b)
		if err != nil {
			return
		}
	}
}
