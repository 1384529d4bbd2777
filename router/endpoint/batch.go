package endpoint

// A Batch defers waking connection writers, so that many operations result in one large write instead of many small writes. A
// method that takes a *Batch updates the state immediately; only the wake-up waits for Flush. With a nil *Batch the writer is
// woken at once.
//
// The zero value is ready to use. A Batch is not safe for concurrent use. In a Handler method, use [Conn.Batch] of the calling
// connection, which the engine flushes. Any other Batch must be flushed promptly, because the connections in the Batch may write
// nothing until then.
type Batch struct {
	conns []*Conn
}

// Flush wakes the writers of all connections in the batch and empties the batch. It does not block.
func (b *Batch) Flush() {
	for i, c := range b.conns {
		c.mu.Lock()
		c.writer.wakeDeferred = false
		c.writer.wakeLocked()
		c.mu.Unlock()
		b.conns[i] = nil
	}
	b.conns = b.conns[:0]
}

// Batch returns the Batch that c's reader goroutine flushes after calling the Handler. It may be used only in Handler methods
// called by c.
func (c *Conn) Batch() *Batch { return &c.batch }

// signalWriterLocked wakes the writer, immediately if b is nil and otherwise when b is flushed.
func (c *Conn) signalWriterLocked(b *Batch) {
	switch {
	case !c.writer.parked: // The writer is awake, and checks for work again before it sleeps.
	case b == nil:
		c.writer.wakeLocked()
	case !c.writer.wakeDeferred:
		c.writer.wakeDeferred = true
		b.conns = append(b.conns, c)
	}
}
