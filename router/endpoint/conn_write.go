package endpoint

import (
	"errors"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// writer is the sending half of a connection. It is owned by the writer goroutine.
//
// The writer encodes the pending frames under Conn.mu, unlocks, and sends the frames in one write. When nothing is pending, the
// writer "parks": it sleeps until another goroutine wakes it or a heartbeat is due.
type writer struct {
	c *Conn
	// buf holds the bytes of the pending write. Large payloads go in writer.pieces instead, to avoid a copy.
	buf         []byte
	pieces      []piece
	pieceBytes  int     // total size of pieces
	copies      []piece // small payloads to copy into buf after unlocking
	vectors     net.Buffers
	writev      bool
	smallWrites bool // memory is scarce, so writes are small (conn_buffers.go)

	transfer    amqp.Transfer
	flow        amqp.Flow
	disposition amqp.Disposition
	detach      amqp.Detach

	lastWrite time.Time
	// Minimum time to the next heartbeat. The user's rate limit imposes this delay on a peer that asks for very frequent
	// heartbeats.
	heartbeatDelay time.Duration
}

// writerState is the part of the writer's state that other goroutines use. It is guarded by Conn.mu, but receiving from a channel
// needs no lock.
type writerState struct {
	parked       bool          // the writer is sleeping until woken
	wakeDeferred bool          // a Batch will wake the writer
	smallWrites  bool          // a copy of writer.smallWrites, for Sender.Send
	wake         chan struct{} // wakes the parked writer
	done         chan struct{} // closed when the writer has returned
}

// wakeLocked wakes the writer if it is parked.
func (w *writerState) wakeLocked() {
	if w.parked {
		w.parked = false
		w.wake <- struct{}{} // never blocks: capacity 1, and one send per park
	}
}

// A piece is a payload slice that belongs at an offset of writer.buf. A large piece is written directly, between two parts of
// buf. A small piece has space reserved in buf, into which writer.flush copies the bytes.
type piece struct {
	at      int
	b       []byte
	message *Message // released after the write or the copy
}

const (
	// maxOutFrameSize caps outgoing frames, whatever the peer accepts.
	maxOutFrameSize = 64 << 10
	// maxOutAttachSize is the higher cap for attach frames, which cannot be split.
	maxOutAttachSize = 256 << 10
	// A write is full when writer.buf reaches maxWriteBuffered bytes, or writer.pieces reaches maxWritePieces bytes. This bounds
	// how long an urgent frame waits behind bulk data.
	maxWriteBuffered = 64 << 10
	maxWritePieces   = 256 << 10
	// minPieceSize is the payload size from which writev is cheaper than a copy.
	minPieceSize = 8 << 10
)

var writeBuffers = sync.Pool{New: func() any {
	b := make([]byte, 0, maxWriteBuffered+maxWriteBuffered/2)
	return &b
}}

// write is the writer's main loop. It returns when the connection has ended.
func (c *Conn) write() {
	defer close(c.writer.done)
	w := &writer{c: c, lastWrite: time.Now()}
	_, w.writev = c.nc.(syscall.Conn) // Only a *net.TCPConn, or a type that embeds one, supports writev.
	c.progress.probe = progressProbe(c.socket)
	heartbeat := time.NewTimer(time.Hour)
	defer heartbeat.Stop()
	for !w.writeWithBuffer() {
		w.sleep(heartbeat)
	}
}

// writePending writes until no frame is pending, and then marks the writer as parked. It returns true if the writer
// should exit.
func (w *writer) writePending() bool {
	c := w.c
	for {
		c.mu.Lock()
		c.writer.smallWrites = w.smallWrites
		w.appendFramesLocked()
		pending := len(w.buf) > 0
		if pending {
			c.stats.Writes++
			c.stats.BytesOut += uint64(len(w.buf) + w.pieceBytes)
		}
		done := c.closing.dead || (c.closing.sent && (c.closing.received || !pending))
		if !pending && !done {
			c.writer.parked = true
		}
		unblocked := c.out.takeUnblockedLocked()
		c.mu.Unlock()
		resumeSources(unblocked)
		if pending {
			if err := w.flush(); closedByPeer(err) {
				// The peer may have written frames and closed the socket without reading. Delay the abort, so that the reader has
				// time to process those frames.
				time.AfterFunc(lingerTimeout, c.Abort)
				return true
			} else if err != nil {
				c.mu.Lock()
				c.markDeadLocked(err)
				c.mu.Unlock()
				_ = c.socket.Close() // unblocks the reader
				return true
			}
			continue
		}
		return done
	}
}

// closedByPeer reports whether a write failed because the peer closed the socket. Data that the peer sent before closing can
// still be read.
func closedByPeer(err error) bool {
	return errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
}

// heartbeatTick is the period of the shared tick at which an idle node wakes up for its periodic work (storage/tick).
const heartbeatTick = 200 * time.Millisecond

// heartbeatAfter returns how long after the last write a heartbeat is due, which is at most interval.
func (w *writer) heartbeatAfter(interval time.Duration) time.Duration {
	if !w.c.cfg.Internal || interval < 2*heartbeatTick {
		return interval
	}
	// Routers exchange heartbeats often. To save wake-ups, round the time down to a multiple of heartbeatTick, when both nodes
	// are awake anyway.
	return w.lastWrite.Add(interval).Truncate(heartbeatTick).Sub(w.lastWrite)
}

// sleep blocks until the writer is woken or a heartbeat is due.
func (w *writer) sleep(heartbeat *time.Timer) {
	c := w.c
	c.mu.Lock()
	interval := c.limits.heartbeatInterval
	c.mu.Unlock()
	if interval == 0 {
		<-c.writer.wake
		return
	}
	heartbeat.Reset(time.Until(w.lastWrite.Add(max(w.heartbeatAfter(interval), w.heartbeatDelay))))
	select {
	case <-c.writer.wake:
	case <-heartbeat.C:
		if user := c.charges.buffers.Load(); user != nil && interval < frequentHeartbeats {
			w.heartbeatDelay = user.Overhead.Reserve(heartbeatCost)
		}
		c.mu.Lock()
		if c.writer.parked {
			c.writer.parked = false
		} else {
			<-c.writer.wake // consume a wake-up that raced with the timer
		}
		c.mu.Unlock()
	}
}

// flush writes the pending bytes and releases the messages that the bytes came from. The caller holds no lock.
func (w *writer) flush() error {
	c := w.c
	for _, e := range w.copies {
		copy(w.buf[e.at:], e.b)
		e.message.Release()
	}
	clear(w.copies)
	w.copies = w.copies[:0]
	if traces := c.traces.Load(); traces != nil {
		w.trace(*traces)
	}
	c.setWriteDeadline()
	var err error
	switch {
	case len(w.pieces) == 0:
		_, err = c.nc.Write(w.buf)
	case w.writev || w.smallWrites:
		w.vectors = w.vectors[:0]
		at := 0
		for _, p := range w.pieces {
			if p.at > at {
				w.vectors = append(w.vectors, w.buf[at:p.at])
				at = p.at
			}
			w.vectors = append(w.vectors, p.b)
		}
		if at < len(w.buf) {
			w.vectors = append(w.vectors, w.buf[at:])
		}
		v := w.vectors
		_, err = v.WriteTo(c.nc)
		clear(w.vectors)
	default:
		// Copy everything into one buffer. Without writev, each piece would otherwise be a separate write and TLS record.
		buf := allocMessage(len(w.buf)+w.pieceBytes, nil)
		joined := buf.data
		at := 0
		for _, p := range w.pieces {
			joined = append(append(joined, w.buf[at:p.at]...), p.b...)
			at = p.at
		}
		_, err = c.nc.Write(append(joined, w.buf[at:]...))
		buf.Release()
	}
	for i := range w.pieces {
		c.cfg.Budget.Unhold(w.pieces[i].message)
		w.pieces[i].message.Release()
	}
	clear(w.pieces)
	w.buf = w.buf[:0]
	w.pieces = w.pieces[:0]
	w.pieceBytes = 0
	w.lastWrite = time.Now()
	return err
}

// setWriteDeadline sets the deadline for the next write, and starts the checks that extend the deadline while the peer keeps
// reading (writeProgress).
func (c *Conn) setWriteDeadline() {
	until := time.Now().Add(c.cfg.WriteTimeout)
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.closing.deadline.IsZero() && c.closing.deadline.Before(until) {
		until = c.closing.deadline
	}
	_ = c.nc.SetWriteDeadline(until)
	c.progress.startLocked(c)
}
