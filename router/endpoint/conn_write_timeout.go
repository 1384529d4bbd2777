package endpoint

import (
	"net"
	"syscall"
	"time"
)

// leastRate is what a peer has to take of a long write, in bytes a second.
const leastRate = 1 << 10

// patience lets a write last longer than Config.WriteTimeout while the peer takes at least leastRate of it: one over a poor line needs
// minutes for what is one write here. What counts is what the peer's side of the socket has confirmed. Ours has room again, and a write
// gets on, only when a third of its buffer has gone out; that may be a MiB.
//
// So a write takes as long as the buffers are large, at most; and while memory is short, no longer than WriteTimeout.
type patience struct {
	taken func() (bytes uint64, ok bool) // nil: nobody tells how much the peer has

	// Guarded by Conn.mu.
	timer *time.Timer
	armed bool
	write uint64    // that was under way when the peer was looked at last
	had   uint64    // by the peer, when it last had taken enough
	at    time.Time // and when that was
}

// looks is how often in a WriteTimeout the peer is looked at.
const looks = 6

// beneath finds the socket of the system under TLS and WebSockets; nil if there is none.
func beneath(nc net.Conn) syscall.RawConn {
	for {
		if s, ok := nc.(syscall.Conn); ok {
			raw, err := s.SyscallConn()
			if err != nil {
				return nil
			}
			return raw
		}
		outer, ok := nc.(interface{ NetConn() net.Conn })
		if !ok {
			return nil
		}
		nc = outer.NetConn()
	}
}

// BytesAcked is how many bytes the peer's side of a connection has confirmed since its beginning; false if that can't be told. One that is made of others may say so itself.
func BytesAcked(nc net.Conn) (bytes uint64, ok bool) {
	if s, ok := nc.(interface{ BytesAcked() (uint64, bool) }); ok {
		return s.BytesAcked()
	}
	if socket := beneath(nc); socket != nil {
		return confirmed(socket)
	}
	return 0, false
}

// LimitUnsent has the system hold little of what is to go out on a connection, so that what is urgent need not wait behind that. Connections between nodes are so.
func LimitUnsent(nc net.Conn) {
	if socket := beneath(nc); socket != nil {
		promptly(socket)
	}
}

// BytesAcked is how many bytes the peer's side of the socket has confirmed, or, if that can't be told, how many were written.
func (c *Conn) BytesAcked() uint64 {
	if n, ok := BytesAcked(c.socket); ok {
		return n
	}
	return c.Stats().BytesOut
}

// takes tells how much of what is written the peer has taken. A stream among others of one connection knows of itself how much has gone out.
func takes(nc net.Conn) func() (bytes uint64, ok bool) {
	if s, ok := nc.(interface{ BytesSent() uint64 }); ok {
		return func() (uint64, bool) { return s.BytesSent(), true }
	}
	if socket := beneath(nc); socket != nil {
		return func() (uint64, bool) { return confirmed(socket) }
	}
	return nil
}

// startLocked sees to it that the peer is looked at while there are writes.
func (p *patience) startLocked(c *Conn) {
	switch {
	case p.taken == nil || p.armed:
		return
	case p.timer == nil:
		p.timer = time.AfterFunc(c.cfg.WriteTimeout/looks, c.lookAtWrite)
	default:
		p.timer.Reset(c.cfg.WriteTimeout / looks)
	}
	p.armed = true
}

// endLocked forgets the timer, which may run once more.
func (p *patience) endLocked() {
	if p.timer != nil {
		p.timer.Stop()
	}
}

// lookAtWrite gives the write that is under way more time if the peer has taken enough of it.
func (c *Conn) lookAtWrite() {
	taken, ok := c.patience.taken()
	c.mu.Lock()
	defer c.mu.Unlock()
	p := &c.patience
	if p.armed = ok && !c.parked && !c.dead && c.closeBy.IsZero(); !p.armed {
		return
	}
	p.timer.Reset(c.cfg.WriteTimeout / looks)
	now := time.Now()
	if p.enough(c.stats.Writes, taken, now) && !c.cfg.Budget.Exhausted() {
		_ = c.nc.SetWriteDeadline(now.Add(c.cfg.WriteTimeout))
	}
}

// enough tells whether the peer has taken enough of a write since it last had.
func (p *patience) enough(write, taken uint64, now time.Time) bool {
	if write != p.write {
		p.write, p.had, p.at = write, taken, now
		return false
	}
	if float64(taken-p.had) < leastRate*now.Sub(p.at).Seconds() {
		return false
	}
	p.had, p.at = taken, now
	return true
}
