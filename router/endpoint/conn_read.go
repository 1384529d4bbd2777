package endpoint

import (
	"errors"
	"io"
	"os"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/storage/tick"
)

// reader is the receiving half of a connection. It is owned by the goroutine that called Run.
//
// The reader reads from the socket into a chunk (a reference-counted buffer), and processes the complete frames under Conn.mu.
// Processing queues events, which are Handler calls that the reader makes after unlocking. If a frame cannot be processed yet,
// the reader pauses until one of these has happened:
//   - The Handler has answered the attach of the frame's link.
//   - The forwarding of a Stream (a large message that is still arriving) has caught up.
//   - The Budget has room for the frame.
type reader struct {
	c            *Conn
	chunk        *chunk
	r, w         int    // chunk.b[r:w] is read but not yet processed
	bufferCharge uint64 // bytes charged to account.Buffers for a large chunk

	smallReads         int // consecutive reads of less than smallChunk bytes; -1 after a read that filled the buffer
	handshakeDeadline  time.Time
	lastFrame          time.Time // start of the idle timeout (2.4.5)
	busyUntil          time.Time // extended idle deadline for a silent peer whose host still responds
	readDeadline       time.Time // the socket's current read deadline
	deadlineSet        bool
	opened             bool     // the peer's open has arrived
	discardInput       bool     // framing is lost or the peer floods; all input is discarded
	pause              bool     // the next frame cannot be processed yet
	refusing           bool     // refuse deliveries instead of pausing for memory
	pausedSession      *Session // the session whose Streams the reader waits for, or nil
	pendingLink        *link    // the link whose attach the Handler must answer first; guarded by Conn.mu
	flood              floodLimiter
	unproductiveFrames int           // frames that moved no message, not yet counted by the floodLimiter
	requests           atomic.Uint32 // begins, attaches and other requests, not yet charged to the user's rate limit

	// The field next is the transfer frame that waits for memory.
	next          nextFrame
	waitingLink   *Receiver // the link of the waiting frame, or nil if no frame waits; guarded by Conn.mu
	waitingSince  time.Time
	firstWaitedAt time.Time // when the waiting frame's message first had to wait for memory

	bytes   uint64 // bytes read but not yet added to Conn.stats
	reads   uint64 // number of socket reads so far, for Delivery.Read
	stretch uint64 // numbers the runs of consecutive pre-settled deliveries, for markMore

	handling   []event
	tapScratch []*Tap
	maxEvents  int // most events handled at once since the last reader.trim
	delivery   Delivery
	outcome    Outcome

	transfer    amqp.Transfer
	flow        amqp.Flow
	disposition amqp.Disposition
}

// maxFramesPerLock limits the frames processed per lock acquisition, so that goroutines that send on this connection
// are not starved.
const maxFramesPerLock = 64

func (rd *reader) begin() { rd.chunk = newChunk(smallChunk) }

func (rd *reader) end() {
	rd.chunk.release()
	rd.releaseBufferCharge()
	// Drop the references to buffers and links. The application may hold on to a link (Receiver.Pin), and through it the Conn,
	// which would otherwise keep all of them in memory.
	c := rd.c
	c.mu.Lock()
	defer c.mu.Unlock()
	c.events = nil
	c.out.dirty = queue.FIFO[*Session]{}
	c.out.ready = readyQueue{}
	rd.chunk = nil
	rd.handling = nil
	rd.next = nextFrame{}
	rd.delivery = Delivery{}
	rd.outcome = Outcome{}
	rd.transfer = amqp.Transfer{}
	rd.flow = amqp.Flow{}
	rd.disposition = amqp.Disposition{}
}

// read is the reader's main loop. It returns when the peer has closed or the socket has failed.
func (c *Conn) read() {
	c.probeHost()
	rd := &c.rd
	rd.lastFrame = time.Now()
	for rd.processFrames() {
		if rd.pause {
			rd.pause = false
			if rd.pendingLink != nil {
				rd.awaitAttachResponse()
			} else if rd.pausedSession != nil {
				rd.awaitTaps()
			} else {
				rd.awaitMemory()
			}
			rd.lastFrame = time.Now() // time spent paused does not count as idle
			continue
		}
		if !rd.fill() {
			return
		}
	}
}

// awaitAttachResponse blocks until the Handler has responded to the attach of rd.pendingLink. It may return early.
func (rd *reader) awaitAttachResponse() {
	c := rd.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if rd.pendingLink.pending {
		c.mu.Unlock()
		select {
		case <-c.closing.stop:
		case <-c.interrupt:
		case <-time.After(time.Second): // poll, in case the session ends before the Handler responds
		}
		c.mu.Lock()
	}
	rd.pendingLink = nil
}

// maxEventsPerLock is the number of queued events at which the reader unlocks, even before maxFramesPerLock. A single disposition
// can queue an event for every unsettled delivery.
const maxEventsPerLock = 4096

// maxBatchDelay is how long the reader may defer waking writers while more frames are buffered. Deferring pays off because each
// wake-up costs a write here and a read at the next hop.
const maxBatchDelay = time.Millisecond

// processFrames processes all complete buffered frames and dispatches the resulting events. It returns false if the reader should
// stop.
func (rd *reader) processFrames() bool {
	c := rd.c
	flushed := time.Now()
	for {
		c.mu.Lock()
		n := 0
		batch := maxFramesPerLock
		if !rd.opened && !c.isClient {
			batch = 1 // Stop after the open, because Handler.Opened decides which user is charged for the following frames.
		}
		full := false
		for !full && !rd.discardInput && !c.closing.received && !c.closing.dead && rd.nextLocked() {
			n++
			full = n == batch || len(c.events) >= maxEventsPerLock
		}
		c.stats.FramesIn += uint64(n)
		c.stats.BytesIn += rd.bytes
		rd.bytes = 0
		c.takeEventsLocked()
		if c.hasWorkLocked() {
			c.signalWriterLocked(&c.batch)
		}
		done := c.closing.received || c.closing.dead
		c.mu.Unlock()

		c.handleEvents()
		if n > 0 {
			// Time spent in the Handler does not count as idle, because the peer's frames wait unread meanwhile.
			rd.lastFrame = time.Now()
		}
		moreFrames := full && !done
		overdue := rd.lastFrame.Sub(flushed) >= maxBatchDelay
		if !moreFrames || overdue {
			c.batch.Flush()
			flushed = rd.lastFrame
		}
		if done {
			return false
		}
		rd.limitFlood()
		if !full {
			return true
		}
	}
}

// nextLocked processes one buffered frame. It returns false if there is no complete frame or the reader must pause.
func (rd *reader) nextLocked() bool {
	c := rd.c
	f, rest, ok, err := amqp.NextFrame(rd.chunk.b[rd.r:rd.w], c.cfg.MaxFrameSize)
	if err == nil && ok && f.Type != amqp.FrameAMQP {
		err = &amqp.DecodeError{Condition: amqp.ErrCondFramingError, Reason: "frame type is not AMQP"}
	}
	if err != nil {
		rd.discardInput = true
		c.failLocked(toAMQPError(err))
		return false
	}
	if !ok {
		return false
	}
	if !c.receiveLocked(f) {
		rd.pause = true
		return false
	}
	if rd.waitingLink != nil {
		rd.waitingLink = nil
		rd.waitingSince = time.Time{}
	}
	if traces := c.traces.Load(); traces != nil {
		traceReceived(*traces, f)
	}
	rd.r = rd.w - len(rest)
	return true
}

// toAMQPError converts a decoding error into the error to send to the peer.
func toAMQPError(err error) *amqp.Error {
	var d *amqp.DecodeError
	if errors.As(err, &d) {
		return d.AMQP()
	}
	return amqp.Errorf(amqp.ErrCondDecodeError, "%v", err)
}

// fill reads from the socket once. It returns false if the socket has ended.
func (rd *reader) fill() bool {
	c := rd.c
	if !rd.prepareBuffer() {
		rd.awaitBuffer()
		return true
	}
	rd.dropEventBuffers()
	rd.armDeadline()
	n, err := c.nc.Read(rd.chunk.b[rd.w:])
	rd.reads++
	rd.noteReadSize(n)
	rd.w += n
	rd.bytes += uint64(n)
	if n > 0 && c.cfg.Internal {
		// Count any byte as activity, because on a slow network one large frame can take longer than the idle timeout.
		rd.lastFrame = time.Now()
	}
	if err == nil || n > 0 {
		return true // if an error came with the data, the next Read repeats the error
	}
	if errors.Is(err, os.ErrDeadlineExceeded) && rd.handleDeadline() {
		return true
	}
	if errors.Is(err, io.EOF) && rd.w > rd.r {
		err = io.ErrUnexpectedEOF
	}
	c.mu.Lock()
	c.markDeadLocked(err)
	c.mu.Unlock()
	return false
}

// prepareBuffer ensures free space after rd.w by compacting or replacing the chunk. It returns false if the reader
// must wait for memory, which cannot happen before the open.
func (rd *reader) prepareBuffer() bool {
	if rd.discardInput {
		rd.r = 0
		rd.w = 0
	}
	size := len(rd.chunk.b)
	buffered := rd.w - rd.r
	if rd.smallReads > 0 && rd.smallReads%trimInterval == 0 {
		rd.trim(false)
	}
	switch {
	case buffered == 0 && rd.smallReads > trimInterval && size > smallChunk:
		size = smallChunk // shrink the buffer of an idle connection
		rd.trim(true)
	case buffered == size:
		// The frame is larger than the chunk. Double the chunk instead of allocating the size that the frame claims, so that a
		// peer cannot reserve memory without sending the bytes.
		size = min(2*size, max(int(rd.c.cfg.MaxFrameSize), maxSASLFrameSize, size+1))
	case rd.smallReads < 0:
		size = max(size, largeChunk)
	}
	size, ok := rd.reserveReadBuffer(size)
	if !ok {
		return false
	}
	switch {
	case size != len(rd.chunk.b) || (rd.chunk.shared() && len(rd.chunk.b)-rd.w < smallChunk):
		old := rd.chunk
		rd.chunk = newChunk(size)
		copy(rd.chunk.b, old.b[rd.r:rd.w])
		old.release()
		rd.r = 0
		rd.w = buffered
	case rd.r > 0 && !rd.chunk.shared() && (buffered == 0 || len(rd.chunk.b)-rd.w < buffered+smallChunk):
		copy(rd.chunk.b, rd.chunk.b[rd.r:rd.w])
		rd.r = 0
		rd.w = buffered
	}
	return true
}

// trimInterval is the number of consecutive small reads after which the reader trims the connection's caches. Small reads suggest
// an idle connection, which receives only heartbeats. But a busy connection that only sends also has nothing but small reads, so
// the periodic trim frees only the objects that were not used recently.
const trimInterval = 16

// trim frees the cached objects that were not used recently, or every cached object if the parameter all is set.
func (rd *reader) trim(all bool) {
	c := rd.c
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.events) == 0 && cap(c.events)+cap(rd.handling) > 8*rd.maxEvents+32 {
		c.events = nil
		rd.handling = nil
	}
	rd.maxEvents = 0
	c.records.trimLocked(all)
}

// noteReadSize updates smallReads, from which prepareBuffer chooses the chunk size.
func (rd *reader) noteReadSize(n int) {
	switch {
	case n == len(rd.chunk.b)-rd.w:
		rd.smallReads = -1
	case n >= smallChunk:
		rd.smallReads = 0
	default:
		rd.smallReads++
	}
}

// armDeadline sets the read deadline to the handshake deadline or the idle timeout. To save calls of SetReadDeadline, it keeps an
// existing deadline that is early by less than an eighth of the timeout. An early deadline is harmless, because handleDeadline
// checks whether the timeout has really passed.
func (rd *reader) armDeadline() {
	c := rd.c
	until := rd.handshakeDeadline
	if rd.opened {
		if c.cfg.IdleTimeout < 0 {
			until = time.Time{}
		} else {
			until = rd.idleDeadline()
		}
	}
	if rd.deadlineSet && (until.Equal(rd.readDeadline) || (rd.opened && until.Sub(rd.readDeadline) < c.cfg.IdleTimeout/8)) {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.needed || c.closing.sent || len(c.events) > 0 {
		return // Do not overwrite the deadline that closeLocked or interruptReaderLocked has set.
	}
	rd.deadlineSet = true
	rd.readDeadline = until
	_ = c.nc.SetReadDeadline(until)
}

// handleDeadline handles an expired read deadline. Either a timeout has passed, or interruptReaderLocked has set the deadline in
// the past to wake the reader. It returns false if the reader should stop.
func (rd *reader) handleDeadline() bool {
	c := rd.c
	now := time.Now()
	rd.deadlineSet = false
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.closing.dead:
		return false
	case c.closing.needed || c.closing.sent:
		if !now.Before(c.closing.deadline) {
			return false
		}
		_ = c.nc.SetReadDeadline(c.closing.deadline)
	case !rd.opened:
		return now.Before(rd.handshakeDeadline)
	case c.cfg.IdleTimeout > 0 && now.Sub(rd.lastFrame) >= c.cfg.IdleTimeout:
		rd.checkSilenceLocked(now)
	}
	return true
}

// interruptReaderLocked wakes the reader from a socket read or a pause, so that queued events are dispatched.
func (c *Conn) interruptReaderLocked() {
	tick.Wake(c.interrupt)
	if !c.closing.needed && !c.closing.sent {
		_ = c.nc.SetReadDeadline(time.Unix(1, 0))
	}
}
