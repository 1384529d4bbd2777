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

// reader is the receiving half of a connection. It is owned by the goroutine that called Run, which repeats three steps:
//  1. Read from the socket into a reference-counted buffer, the chunk.
//  2. Lock Conn.mu and process the complete frames. Handler calls are only queued, as events.
//  3. Unlock, and make the queued Handler calls.
//
// If a frame cannot be processed yet, the reader pauses. It waits for one of three things:
//   - The Handler answers an attach.
//   - The links that forward a Stream (a large message that is still arriving) catch up with the bytes received.
//   - The Budget, which limits memory, has room for the frame.
type reader struct {
	c            *Conn
	chunk        *chunk
	r, w         int    // chunk.b[r:w] is read but not yet processed
	bufferCharge uint64 // bytes charged to account.Buffers for a large chunk

	smallReads         int // consecutive reads below smallChunk bytes, or -1 if the last read filled the chunk
	handshakeDeadline  time.Time
	lastFrame          time.Time // when the peer last counted as active; the idle timeout runs from here (2.4.5)
	busyUntil          time.Time // when to check again on a peer that is silent but busy (conn_silence.go)
	readDeadline       time.Time
	deadlineSet        bool
	opened             bool     // the peer's open has arrived
	discardInput       bool     // ignore further input, after a framing error, a flood, or a close during awaitBuffer
	pause              bool     // the next frame cannot be processed yet
	refusing           bool     // a wait for memory has timed out, so refuse the deliveries that do not fit (awaitMemory)
	pausedSession      *Session // the session whose Streams must catch up before reading resumes, or nil
	pendingLink        *link    // the link whose unanswered attach has paused the reader; guarded by Conn.mu
	flood              floodLimiter
	unproductiveFrames int           // frames that moved no message, not yet counted by the floodLimiter
	requests           atomic.Uint32 // begins, attaches and other requests, not yet charged to the user's rate limit

	// These fields describe the transfer frame that is waiting for room in the Budget.
	next          nextFrame
	waitingLink   *Receiver // nil if no frame is waiting; guarded by Conn.mu
	waitingSince  time.Time
	firstWaitedAt time.Time // when the frame's message first had to wait; the waitList serves the oldest first

	bytes   uint64 // bytes read but not yet added to Conn.stats
	reads   uint64 // number of socket reads so far, for Delivery.Read
	stretch uint64 // numbers the runs of presettled deliveries, for Conn.markMore

	handling   []event
	tapScratch []*Tap
	maxEvents  int // the most events queued since the last trim; trim frees event slices that are much larger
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
	// The application may keep the ended Conn in memory through a pinned link (Receiver.Pin). Clear these fields, so that the
	// buffers and the other links can be freed.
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

// maxEventsPerLock makes the reader unlock early when this many events are queued. Limiting the frames is not enough, because one
// disposition can queue an event for every unsettled delivery.
const maxEventsPerLock = 4096

// maxBatchDelay is how long the reader may put off flushing Conn.batch while it has more frames to process. Waking the writers
// later lets them send more frames per write.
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
			batch = 1 // Process only the open, because Handler.Opened chooses the user to charge for later frames.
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
			// Restart the idle timeout after the Handler calls, so that a slow Handler does not make the peer look idle.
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

func toAMQPError(err error) *amqp.Error {
	if d, ok := errors.AsType[*amqp.DecodeError](err); ok {
		return d.AMQP()
	}
	return amqp.Errorf(amqp.ErrCondDecodeError, "%v", err)
}

// fill reads from the socket once. It returns false if the reader should stop.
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
	if n > 0 && c.cfg.isBetweenNodes() {
		// On a connection between nodes, count any byte as activity, because on a slow network one large frame can take longer
		// than the idle timeout. With TLS, a read returns only whole records of up to 16 KiB, so an idle timeout of 3 s still
		// requires about 44 kbit/s.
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

// prepareBuffer makes room for the next read by compacting or replacing the chunk. It returns false if the reader must wait for
// memory. That never happens during the handshake, when no account is charged yet.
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

// trimInterval is the number of consecutive small reads after which the reader frees unused cached objects. Small reads, such as
// heartbeats, suggest an idle connection. The connection may still be busy sending, so recently used objects are kept.
const trimInterval = 16

// trim frees the event slices if they are much larger than recently needed, and the delivery records that are cached for reuse.
// Recently used records are kept, unless all is true.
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

// armDeadline sets the socket's read deadline, which enforces first the handshake timeout and then the idle timeout.
//
// Every frame moves the idle deadline, so to save work the socket is updated only when the deadline has moved by an eighth of the
// timeout. A read may therefore time out early, in which case handleDeadline lets the reader continue.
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

// handleDeadline is called when a socket read times out, and returns false if the reader should stop. The cause may be a real
// timeout, an outdated deadline, or a wake-up by interruptReaderLocked.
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
