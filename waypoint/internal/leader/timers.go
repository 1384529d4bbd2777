package leader

import (
	"math"
	"time"

	"github.com/posthouse/posthouse/raft/clustertime"
)

// wakeTimers lets a cursor (the leader's state for one subscription) sleep until a deadline. When the deadline passes, the cursor
// is woken, which means queued for the dispatcher to run again. Times are milliseconds on the Raft group's clock.
type wakeTimers struct {
	clock clustertime.Clock
	wake  func(*cursor)

	waiting map[*cursor]struct{} // the cursors with cursor.wakeAt set
	next    int64                // the earliest time at which a cursor is woken; unused if waiting is empty
}

// timerResolution is the minimum time in milliseconds between two passes over the waiting cursors.
const timerResolution = 5

// set arranges for c to be woken at the given time, unless an earlier time is already set. A cursor has a single timer, and the
// later of the two times is forgotten, so the cursor must request that time again after it wakes.
func (t *wakeTimers) set(c *cursor, at int64) {
	if c.wakeAt != 0 && c.wakeAt <= at {
		return
	}
	if len(t.waiting) == 0 || at < t.next {
		t.next = at
	}
	c.wakeAt = at
	t.waiting[c] = struct{}{}
}

// fire wakes the cursors whose timers have expired.
func (t *wakeTimers) fire() {
	if len(t.waiting) == 0 || t.clock.Now() < t.next {
		return
	}
	now, next := t.clock.Now(), int64(math.MaxInt64)
	for c := range t.waiting {
		if c.wakeAt > now {
			next = min(next, c.wakeAt)
			continue
		}
		c.wakeAt = 0
		delete(t.waiting, c)
		t.wake(c)
	}
	t.next = max(next, now+timerResolution)
}

// fireAll makes the next call of fire wake all waiting cursors, so that they recompute their deadlines after a clock jump.
func (t *wakeTimers) fireAll() {
	for c := range t.waiting {
		c.wakeAt = 1 // the earliest time, because 0 means that no timer is set
	}
	t.next = 0
}

// untilNext returns how long the loop may sleep before calling fire.
func (t *wakeTimers) untilNext() time.Duration {
	if len(t.waiting) == 0 {
		return time.Second
	}
	return time.Duration(min(max(t.next-t.clock.Now(), 1), 1000)) * time.Millisecond
}
