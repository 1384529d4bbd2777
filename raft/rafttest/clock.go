package rafttest

import (
	"sync"
	"time"
)

// Clock is a wall clock that can be skewed or stopped. The zero value shows the real time.
type Clock struct {
	mu        sync.Mutex
	offset    time.Duration
	stoppedAt time.Time // zero while the clock runs
}

// Now returns the time that the clock shows.
func (c *Clock) Now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.stoppedAt.IsZero() {
		return c.stoppedAt
	}
	return time.Now().Add(c.offset)
}

// Set makes the clock run d ahead of the real time. A negative d puts it behind.
func (c *Clock) Set(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offset = d
	c.stoppedAt = time.Time{}
}

// Stop freezes the clock at the time that it shows, until the next call of Set.
func (c *Clock) Stop() {
	now := c.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stoppedAt = now
}
