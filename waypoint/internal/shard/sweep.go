package shard

// Sweep is an incremental search for the messages of a feed (the log of one address and selector) that can be deleted. A message
// can be deleted once every cursor (subscription) of the feed has settled it, which means acknowledged or dropped it. The
// exception is a dropped message that is still recoverable, that is, kept for redelivery.
//
// The search runs from the front of the feed to a given seq. Commands may be applied between the calls to Machine.Unneeded that
// advance the sweep.
//
// For example, if one cursor has settled 1-10 and 15-20, and the only other cursor has settled 1-17, the sweep finds 1-10 and
// 15-17.
type Sweep struct {
	Feed    uint64
	Through uint64 // the last seq to examine; the last range that is found may extend beyond it
	Done    bool
	// OnlyCopies restricts the sweep to the copies of dropped messages that Redeliver has appended to the feed. Such a sweep
	// ignores Through, and continues to the feed's newest message.
	OnlyCopies bool

	at Position // the messages up to here have been examined
}

// Unneeded advances a sweep by about maxSteps steps, or until the sweep is done. It appends the deletable ranges to found, in
// order, and also returns the number of steps taken.
//
// A step is one lookup in a cursor, or in the feed's holes (the ranges that are already deleted). Finding a range takes at least
// one step. If the range lies above the feed's floor, the position up to which all cursors have settled everything, every cursor
// must be checked, which takes another step for each cursor. The Trim that later deletes such a range also visits each cursor, so
// maxSteps bounds the cost of the deletion too.
func (m *Machine) Unneeded(s *Sweep, maxSteps int, found []Range) (_ []Range, steps int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[s.Feed]
	if t == nil {
		s.Done = true
		return found, 0
	}
	if s.at.Seq <= t.trimmed.Seq {
		// Start at the feed's first stored message. Either the sweep is new, or a Trim has deleted the feed's front up to or
		// beyond s.at since the last call.
		s.at = t.trimmed
	}
	for steps < maxSteps {
		steps++
		stored := t.storedAfter(s.at)
		if stored.From > t.head.Seq || (stored.From > s.Through && !s.OnlyCopies) {
			s.Done = true
			break
		}
		if s.OnlyCopies {
			if stored = t.firstCopies(stored); stored.After == stored.Before {
				s.at = stored.end()
				continue
			}
		}
		r, lookups := t.firstUnneeded(stored)
		steps += lookups
		r, lookups = t.beforeRecoverable(r)
		steps += lookups
		s.at = r.end()
		if r.After != r.Before {
			found = AppendRange(found, r)
		}
	}
	return found, steps
}

// storedAfter returns the first contiguous range of stored messages after pos. The range ends at the next hole or at the head.
func (t *feed) storedAfter(pos Position) Range {
	hole, ok := t.holes.next(pos.Seq + 1)
	if ok && hole.Before.Messages <= pos.Totals.Messages {
		// No stored message lies between pos and this hole, so the range starts after the hole.
		pos = hole.end()
		hole, ok = t.holes.atOrAfter(hole.From + 1)
	}
	if ok {
		return between(pos, hole.begin())
	}
	return between(pos, t.head)
}

// firstUnneeded narrows r to a range that every cursor has settled, and also returns the number of cursors that it has checked.
// Each message of r before the returned range is still needed by some cursor. The range may be empty, but always ends after the
// start of r, so the caller makes progress by continuing at the range's end.
func (t *feed) firstUnneeded(r Range) (_ Range, lookups int) {
	if floor := t.floor(); r.From <= floor.Seq {
		// Every cursor has settled the messages up to the feed's floor, so there is no need to visit the cursors. This is the
		// usual case, in which messages are settled in order.
		return r.intersect(between(r.begin(), floor)), 0
	}
	for _, c := range t.cursors {
		lookups++
		settled := c.nextSettled(r.begin())
		if settled.From > r.Through {
			// This cursor needs every message before its next settled range, which begins beyond r. Return an empty range at that
			// beginning, so that the sweep jumps there instead of examining each stored range in between.
			return between(settled.begin(), settled.begin()), lookups
		}
		r = r.intersect(settled)
	}
	return r, lookups
}

// beforeRecoverable narrows r to the part before the first recoverable message. If r starts with a recoverable message, the
// result is an empty range at the end of that message's drop extent (the run of messages that were dropped with it), so that the
// sweep continues there.
func (t *feed) beforeRecoverable(r Range) (_ Range, lookups int) {
	if r.After == r.Before {
		return r, 0
	}
	for _, c := range t.dropping {
		lookups++
		switch recoverable, ok := c.nextRecoverable(r.From); {
		case !ok || recoverable.Before.Messages >= r.After.Messages:
			// r contains none of this cursor's recoverable messages.
		case recoverable.From <= r.From, recoverable.Before.Messages <= r.Before.Messages:
			return between(recoverable.end(), recoverable.end()), lookups
		default:
			r = between(r.begin(), recoverable.begin())
		}
	}
	return r, lookups
}

// nextSettled returns the first range that c has settled and that ends after pos. If there is none, the result is an empty range
// at the feed's head. If c is suspended (drops all new messages), the messages after the suspension count as settled.
func (c *cursor) nextSettled(pos Position) Range {
	if pos.Seq < c.floor.Seq {
		return between(pos, c.floor)
	}
	if r, ok := c.ranges.next(pos.Seq + 1); ok {
		return r
	}
	return between(c.end(), c.feed.head) // empty unless the cursor is suspended
}
