package txn

// This file tells a drain whether closing the connection would interrupt a transaction. One that is only declared does
// not count: a JMS session declares its next transaction as soon as one ends.

// HasBegun reports whether the transaction id is open and has work.
func (c *Conn) HasBegun(id []byte) bool {
	t := c.open[string(id)]
	return t != nil && t.work > 0
}

// HasWork reports whether a transaction holds work or is committing. It may be called on any goroutine.
func (c *Conn) HasWork() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.timed.Load() > 0 || c.committing > 0
}

// HasRetirements reports whether a transaction holds the outcome of a delivery. It may be called on any goroutine.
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
