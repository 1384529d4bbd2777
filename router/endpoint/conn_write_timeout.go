package endpoint

import (
	"crypto/tls"
	"net"
	"syscall"
	"time"
)

// minWriteRate is the rate, in bytes per second, that a peer must sustain to extend the write deadline.
const minWriteRate = 1 << 10

// writeProgress extends the deadline of a write while the peer acknowledges at least minWriteRate, because a slow network can
// need minutes for a single write. For example, 256 KiB take 128 s at 2 KiB per second. With the default WriteTimeout of 30 s,
// checkWriteProgress runs every 5 s, and moves the deadline to 30 s ahead if the peer has acknowledged at least 5 KiB since the
// previous check. If the peer falls short, the next check requires 10 KiB for the two intervals together.
//
// Progress is measured in bytes that TCP has acknowledged, not in bytes accepted by the write call, because the kernel accepts
// more data only after a third of the send buffer, possibly a MiB, has drained.
//
// The extensions cannot go on forever: a write is complete once the socket buffers have drained enough, which takes a bounded
// time at minWriteRate. The deadline is not extended while the connection's memory limit (Config.Budget) is exhausted.
type writeProgress struct {
	probe func() (bytes uint64, ok bool) // returns the bytes that the peer has received; nil if unavailable

	// Guarded by Conn.mu.
	timer     *time.Timer
	armed     bool
	write     uint64    // Stats.Writes at the last check, which identifies the write
	lastBytes uint64    // result of probe when the peer last met minWriteRate
	lastTime  time.Time // when lastBytes was measured
}

// progressChecks is the number of progress checks per WriteTimeout.
const progressChecks = 6

// rawSocket returns the operating system socket below any TLS or WebSocket layers, or nil if there is none.
func rawSocket(nc net.Conn) syscall.RawConn {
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

// belowTLS returns the connection that carries nc if nc is a TLS connection, and otherwise nc.
func belowTLS(nc net.Conn) net.Conn {
	if t, ok := nc.(*tls.Conn); ok {
		return t.NetConn()
	}
	return nc
}

// BytesAcked returns the total number of bytes that the remote end of nc has acknowledged. It uses nc's own BytesAcked method if
// nc has that method, and otherwise the TCP socket below nc. ok is false if the number is unavailable, for example for TCP on
// systems other than Linux.
func BytesAcked(nc net.Conn) (bytes uint64, ok bool) {
	if s, ok := belowTLS(nc).(interface{ BytesAcked() (uint64, bool) }); ok {
		return s.BytesAcked()
	}
	if socket := rawSocket(nc); socket != nil {
		return socketBytesAcked(socket)
	}
	return 0, false
}

// LimitUnsent limits the kernel's queue of unsent bytes for nc to 64 KiB, so that high-priority frames do not wait behind a long
// queue. The limit works only for TCP on Linux. [Conn.Run] calls LimitUnsent if Config.Internal is set.
func LimitUnsent(nc net.Conn) {
	if socket := rawSocket(nc); socket != nil {
		limitSocketUnsent(socket)
	}
}

// BytesAcked returns the total number of bytes that the peer has acknowledged or, if that is unavailable, the number
// written.
func (c *Conn) BytesAcked() uint64 {
	if n, ok := BytesAcked(c.socket); ok {
		return n
	}
	return c.Stats().BytesOut
}

// progressProbe returns a function that measures how many written bytes have left nc, or nil if that cannot be measured. If nc
// shares a socket with other connections, as in a tunnel, nc reports its own progress through a BytesSent method.
func progressProbe(nc net.Conn) func() (bytes uint64, ok bool) {
	if s, ok := belowTLS(nc).(interface{ BytesSent() uint64 }); ok {
		return func() (uint64, bool) { return s.BytesSent(), true }
	}
	if socket := rawSocket(nc); socket != nil {
		return func() (uint64, bool) { return socketBytesAcked(socket) }
	}
	return nil
}

// startLocked arms the periodic progress check, which runs until the writer has nothing left to write.
func (p *writeProgress) startLocked(c *Conn) {
	switch {
	case p.probe == nil || p.armed:
		return
	case p.timer == nil:
		p.timer = time.AfterFunc(c.cfg.WriteTimeout/progressChecks, c.checkWriteProgress)
	default:
		p.timer.Reset(c.cfg.WriteTimeout / progressChecks)
	}
	p.armed = true
}

// stopLocked stops the timer. A check that has already fired may still run.
func (p *writeProgress) stopLocked() {
	if p.timer != nil {
		p.timer.Stop()
	}
}

// checkWriteProgress extends the deadline of the current write if the peer has made enough progress, or is busy. A busy peer does
// not read, but its host still responds (conn_silence.go).
func (c *Conn) checkWriteProgress() {
	bytes, ok := c.progress.probe()
	c.mu.Lock()
	defer c.mu.Unlock()
	p := &c.progress
	if p.armed = ok && !c.writer.parked && !c.closing.dead && c.closing.deadline.IsZero(); !p.armed {
		return
	}
	p.timer.Reset(c.cfg.WriteTimeout / progressChecks)
	now := time.Now()
	isReading := p.sufficient(c.stats.Writes, bytes, now)
	// A busy peer may be inactive for at most BusyTimeout. The new deadline would be WriteTimeout from now, so add that time to
	// the inactivity so far.
	//
	// The second argument, 0, makes isBusy treat any unanswered TCP probe as a dead host. If the host is in fact alive, only this
	// extension is skipped, and several more checks run before the deadline.
	isBusy := c.isBusy(now.Sub(p.lastTime)+c.cfg.WriteTimeout, 0)
	if (isReading || isBusy) && !c.cfg.Budget.Exhausted() {
		_ = c.nc.SetWriteDeadline(now.Add(c.cfg.WriteTimeout))
	}
}

// sufficient reports whether the peer has averaged minWriteRate since p.lastTime, and if so starts a new measurement. The first
// call for a new write only records the baseline, and returns false.
func (p *writeProgress) sufficient(write, bytes uint64, now time.Time) bool {
	if write != p.write {
		p.write = write
		p.lastBytes = bytes
		p.lastTime = now
		return false
	}
	if float64(bytes-p.lastBytes) < minWriteRate*now.Sub(p.lastTime).Seconds() {
		return false
	}
	p.lastBytes = bytes
	p.lastTime = now
	return true
}
