package endpoint

import (
	"time"

	"github.com/posthouse/posthouse/router/common/account"
)

// A busy connection uses twenty times as much memory as an idle connection. Reserving that much for every connection would allow
// few connections. Instead, connections borrow on demand from account.Buffers, a quota that all users share and that no user may
// monopolize (G15). As the quota fills up, the less important uses stop first:
//   - Memory that only saves time, and may be kept while idle, is available until the quota is half used. This covers caches, and
//     large read buffers for small frames.
//   - Write buffers are available until the quota is three quarters used. Beyond that, a writer writes about 2 KiB (smallWrite)
//     at a time instead of 64 KiB.
//   - The rest is for frames that exceed the small read buffer of 4 KiB. The reader of such a frame waits until
//     account.Account.Take grants the memory.
const (
	cachePercent  = 50
	writerPercent = 75
)

// smallWrite is the number of bytes at which a write counts as full, if the writer could not borrow a buffer.
const smallWrite = 2 << 10

// bufferPollInterval is the retry interval of a reader that waits for a buffer.
const bufferPollInterval = 50 * time.Millisecond

// LimitBuffers also charges the connection's buffers and caches to the user's account. Call LimitBuffers in Handler.Opened, after
// SetAccount.
func (c *Conn) LimitBuffers() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.charges.buffers.Store(c.charges.account)
	c.records.setBufferAccountLocked(c.charges.account)
}

// borrow charges size bytes to account.Buffers. It returns false instead if the buffers of all users would then exceed the given
// percentage of the quota.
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

// reserveReadBuffer returns the size of the next read buffer: the given size if the account allows it, and otherwise smallChunk.
// It charges or releases rd.bufferCharge to match. The second result is false if the reader must wait for memory.
func (rd *reader) reserveReadBuffer(size int) (int, bool) {
	bufferAccount := rd.c.charges.buffers.Load()
	if bufferAccount == nil {
		return size, true
	}
	// Charge for the largest possible frame at once, so that a reader that holds a large buffer never has to wait for a larger
	// buffer.
	bufferCharge := uint64(max(largeChunk, rd.c.cfg.MaxFrameSize))
	required := rd.w-rd.r >= smallChunk
	switch {
	case size <= smallChunk:
	case rd.bufferCharge > 0:
		// Keep the large buffer if the current frame needs it, if a message is partly received, or if memory is plentiful. Giving
		// the buffer back in the middle of a message could deadlock: this reader would wait for a buffer, while the readers that
		// hold the buffers wait for the memory of this reader's message.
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
		rd.discardInput = true // The connection is closing, so the frame would be discarded anyway.
	case <-rd.c.interrupt:
	case <-time.After(bufferPollInterval):
	}
	rd.lastFrame = time.Now() // time spent paused does not count as idle
}

// dropEventBuffers frees the slices of queued Handler calls before the reader blocks on the socket, if memory is scarce. No
// charge is released, because the slices are paid for as a part of cachedObjectSize.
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

// writeWithBuffer calls writePending with a large buffer if the account has room, and otherwise with small writes.
func (w *writer) writeWithBuffer() (done bool) {
	defer func() { w.buf = nil }()
	bufferAccount := w.c.charges.buffers.Load()
	size := uint64(2 * maxWriteBuffered)
	if !w.writev {
		size += 2 * maxWritePieces // Without writev, writer.flush copies the large payloads into one more buffer.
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
