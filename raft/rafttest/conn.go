package rafttest

import (
	"cmp"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

// pipeSize is the number of bytes that a pipe buffers before writes block.
const pipeSize = 256 << 10

var errReset = errors.New("connection reset")

// conn is one end of a connection.
type conn struct {
	net                   *Network
	local, remote         string // host names
	localAddr, remoteAddr addr
	in, out               *pipe
	peer                  *conn
	once                  sync.Once
}

func (c *conn) Read(b []byte) (int, error)  { return c.in.read(b) }
func (c *conn) Write(b []byte) (int, error) { return c.out.write(b) }

func (c *conn) Close() error {
	c.once.Do(func() {
		c.out.closeWrite()
		c.in.closeRead()
		c.net.remove(c)
	})
	return nil
}

// CloseWrite closes only the sending direction, like net.TCPConn.CloseWrite.
func (c *conn) CloseWrite() error {
	c.out.closeWrite()
	return nil
}

// PeerHasClosed reports whether the peer's close or a reset has arrived, even if earlier bytes are still unread.
func (c *conn) PeerHasClosed() bool {
	p := c.in
	p.mu.Lock()
	defer p.mu.Unlock()
	hasBytesInTransit := len(p.parts) > 0 && time.Now().Before(p.parts[len(p.parts)-1].due)
	return p.err != nil || (p.writeClosed && !p.blocked && !hasBytesInTransit)
}

func (c *conn) reset() {
	c.in.fail(errReset)
	c.out.fail(errReset)
}

func (c *conn) LocalAddr() net.Addr  { return c.localAddr }
func (c *conn) RemoteAddr() net.Addr { return c.remoteAddr }

func (c *conn) SetDeadline(t time.Time) error {
	c.in.readDeadline.set(t)
	c.out.writeDeadline.set(t)
	return nil
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.in.readDeadline.set(t)
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.out.writeDeadline.set(t)
	return nil
}

// pipe is one direction of a connection.
type pipe struct {
	route route // the dialing host and dialed address; guarded by Network.mu

	mu            sync.Mutex
	changed       *sync.Cond
	parts         []part
	size          int
	blocked       bool
	delay         time.Duration
	mtu           int
	rate          int  // bytes per second; 0 for no limit
	writeClosed   bool // reads return EOF after the buffered parts
	readClosed    bool
	err           error
	readDeadline  deadline
	writeDeadline deadline
}

type part struct {
	bytes []byte
	due   time.Time
}

// newPipe creates a pipe that is subject to the faults of the link between the two hosts. n.mu must be held.
func newPipe(n *Network, from, to string) *pipe {
	l := n.linkLocked(from, to)
	p := &pipe{blocked: n.blockedLocked(l), delay: l.delay, mtu: l.mtu}
	p.changed = sync.NewCond(&p.mu)
	p.readDeadline.pipe, p.writeDeadline.pipe = p, p
	l.pipes[p] = struct{}{}
	return p
}

func (p *pipe) read(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for {
		switch {
		case p.readClosed:
			return 0, net.ErrClosed
		case p.readDeadline.passed():
			return 0, os.ErrDeadlineExceeded
		case p.err != nil:
			return 0, p.err
		case p.blocked:
		case len(p.parts) > 0 && p.mtu > 0 && len(p.parts[0].bytes) > p.mtu:
		case len(p.parts) > 0:
			if wait := time.Until(p.parts[0].due); wait > 0 {
				time.AfterFunc(wait, p.wake)
				break
			}
			n := copy(b, p.parts[0].bytes)
			p.parts[0].bytes = p.parts[0].bytes[n:]
			if len(p.parts[0].bytes) == 0 {
				p.parts = p.parts[1:]
			}
			p.size -= n
			p.changed.Broadcast()
			return n, nil
		case p.writeClosed:
			return 0, io.EOF
		}
		p.changed.Wait()
	}
}

func (p *pipe) write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	done := 0
	for {
		switch {
		case p.writeClosed:
			return done, net.ErrClosed
		case p.writeDeadline.passed():
			return done, os.ErrDeadlineExceeded
		case p.err != nil:
			return done, p.err
		case p.readClosed && !p.blocked:
			return done, errReset
		case done == len(b):
			return done, nil
		case p.size < pipeSize:
			n := min(len(b)-done, pipeSize-p.size)
			p.parts = append(p.parts, part{append([]byte(nil), b[done:done+n]...), p.due(n)})
			p.size += n
			done += n
			p.changed.Broadcast()
			continue
		}
		p.changed.Wait()
	}
}

// due returns the arrival time of size bytes that are written now. They never overtake earlier bytes, even if the delay was lowered.
func (p *pipe) due(size int) time.Time {
	t := time.Now().Add(p.delay)
	if n := len(p.parts); n > 0 && p.parts[n-1].due.After(t) {
		t = p.parts[n-1].due
	}
	if p.rate > 0 {
		t = t.Add(time.Duration(size) * time.Second / time.Duration(p.rate))
	}
	return t
}

func (p *pipe) wake()          { p.update(func() {}) }
func (p *pipe) closeWrite()    { p.update(func() { p.writeClosed = true }) }
func (p *pipe) closeRead()     { p.update(func() { p.readClosed = true }) }
func (p *pipe) fail(err error) { p.update(func() { p.err = cmp.Or(p.err, err) }) }

func (p *pipe) update(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
	p.changed.Broadcast()
}

// deadline is a read or write deadline, guarded by the pipe's lock.
type deadline struct {
	pipe  *pipe
	at    time.Time
	timer *time.Timer
}

func (d *deadline) set(t time.Time) {
	d.pipe.mu.Lock()
	defer d.pipe.mu.Unlock()
	d.at = t
	if d.timer != nil {
		d.timer.Stop()
		d.timer = nil
	}
	if !t.IsZero() {
		d.timer = time.AfterFunc(time.Until(t), d.pipe.wake)
	}
	d.pipe.changed.Broadcast()
}

func (d *deadline) passed() bool { return !d.at.IsZero() && !time.Now().Before(d.at) }
