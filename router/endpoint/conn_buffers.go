package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// A busy connection uses twenty times the memory of an idle one. Reserving that for each would allow few connections, so
// they draw on account.Buffers as they need it (G15):
//
//   - What only saves time, and may be kept while idle, can fill half: caches, and large buffers for small frames.
//   - Writers can fill three quarters. Beyond that they write in small steps.
//   - The rest is for frames that exceed the small read buffer. A reader waits for it under the rule of package account.
const (
	cachePercent  = 50
	writerPercent = 75
)

// smallWrite replaces maxWriteBuffered for a writer that could not borrow a buffer.
const smallWrite = 2 << 10

// bufferPollInterval is how often a reader that waits for a buffer tries again.
const bufferPollInterval = 50 * time.Millisecond

// LimitBuffers also charges the connection's buffers and caches to its account. Call it in Handler.Opened, after
// SetAccount.
func (c *Conn) LimitBuffers() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.charges.buffers.Store(c.charges.account)
	c.records.setBufferAccountLocked(c.charges.account)
}

// borrow charges size bytes, unless the buffers of all users would exceed percent of their bound.
func borrow(a *account.Account, size, percent uint64) bool {
	if !a.Within(account.Buffers, size, percent) {
		return false
	}
	a.Charge(account.Buffers, size)
	return true
}

// BorrowCache charges size bytes of the Handler's caches until the link ends. It returns false if memory is scarce.
func (r *Receiver) BorrowCache(size int64) bool {
	c := r.Conn()
	c.mu.Lock()
	defer c.mu.Unlock()
	if !r.usableLocked() || !borrow(c.charges.buffers.Load(), uint64(size), cachePercent) {
		return false
	}
	r.held.buffers += size
	return true
}

// reserveReadBuffer returns the size of the next read buffer, given the preferred one, and adjusts the charge. It returns false
// if the reader must wait.
func (rd *reader) reserveReadBuffer(size int) (int, bool) {
	bufferAccount := rd.c.charges.buffers.Load()
	if bufferAccount == nil {
		return size, true
	}
	// One charge covers the largest frame, so a reader never waits while it holds a buffer.
	bufferCharge := uint64(max(largeChunk, rd.c.cfg.MaxFrameSize))
	required := rd.w-rd.r >= smallChunk
	switch {
	case size <= smallChunk:
	case rd.bufferCharge > 0:
		// An unfinished message must go on: the holders of all other buffers may be waiting for its memory.
		if required || rd.transfer.More || bufferAccount.Within(account.Buffers, 0, cachePercent) {
			return size, true
		}
	case required:
		if bufferAccount.Take(account.Buffers, bufferCharge) != nil {
			return 0, false
		}
		rd.bufferCharge = bufferCharge
		return size, true
	case borrow(bufferAccount, bufferCharge, cachePercent):
		rd.bufferCharge = bufferCharge
		return size, true
	}
	rd.releaseBufferCharge()
	return smallChunk, true
}

func (rd *reader) releaseBufferCharge() {
	rd.c.charges.buffers.Load().Release(account.Buffers, rd.bufferCharge)
	rd.bufferCharge = 0
}

// awaitBuffer pauses a reader that could not get a buffer.
func (rd *reader) awaitBuffer() {
	select {
	case <-rd.c.closing.stop:
		rd.discardInput = true // the frame would be discarded anyway
	case <-rd.c.interrupt:
	case <-time.After(bufferPollInterval):
	}
	rd.lastFrame = time.Now() // time spent paused does not count as idle
}

// dropEventBuffers frees the event slices before the reader blocks, if memory is scarce. See cachedObjectSize.
func (rd *reader) dropEventBuffers() {
	const keep = 8
	c := rd.c
	if c.charges.buffers.Load().Within(account.Buffers, 2*largeChunk, cachePercent) {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.events) == 0 && cap(c.events)+cap(rd.handling) > keep {
		c.events = nil
		rd.handling = nil
	}
}

// writeWithBuffer calls writePending with a large buffer if it can borrow one.
func (w *writer) writeWithBuffer() (done bool) {
	defer func() { w.buf = nil }()
	bufferAccount := w.c.charges.buffers.Load()
	size := uint64(2 * maxWriteBuffered)
	if !w.writev {
		size += 2 * maxWritePieces // flush joins the pieces
	}
	w.smallWrites = !borrow(bufferAccount, size, writerPercent)
	if w.smallWrites {
		return w.writePending()
	}
	defer bufferAccount.Release(account.Buffers, size)
	buf := writeBuffers.Get().(*[]byte)
	w.buf = (*buf)[:0]
	done = w.writePending()
	if cap(w.buf) <= 2*maxWriteBuffered {
		*buf = w.buf
		writeBuffers.Put(buf)
	}
	return done
}
