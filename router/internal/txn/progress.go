package txn

// A node that is draining its clients uses this file to find out whether closing a connection would interrupt a transaction. Only
// a transaction with work (messages or outcomes) counts. An idle JMS session always has an empty transaction open, because it
// declares the next transaction as soon as the previous one ends.

// HasBegun reports whether the transaction with the given ID is open and has work.
func (c *Conn) HasBegun(id []byte) bool {
	t := c.open[string(id)]
	return t != nil && t.work > 0
}

// HasWork reports whether any transaction of the connection holds work or is committing. It may be called on any goroutine.
func (c *Conn) HasWork() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.timed.Load() > 0 || c.committing > 0
}

// HasRetirements reports whether any transaction of the connection holds a delivery's outcome. It may be called on any goroutine.
func (c *Conn) HasRetirements() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.sources {
		if s.unfinished > 0 {
			return true
		}
	}
	return false
}
