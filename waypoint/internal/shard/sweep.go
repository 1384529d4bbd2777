package shard

// Sweep is a search, in steps, for the stored messages of a topic that no cursor needs or keeps. It goes from the front of the
// topic to a given seq. Commands may be applied between the calls that advance it.
type Sweep struct {
	Feed    uint64
	Through uint64 // the sweep ends here; its last range may extend further
	Done    bool
	// OnlyCopies makes it find only redelivered copies, and continue to the head of the topic.
	OnlyCopies bool

	at Position // the messages up to here have been examined
}

// Unneeded advances a sweep, and appends the ranges that it finds to found, in order. It returns the number of steps that
// it took, which is about maxSteps unless the sweep is done.
//
// A step is one lookup in the holes or in a cursor. Each range takes at least one. A range above the lowest floor takes
// one more for each cursor, as its Trim does in Apply, so maxSteps also bounds the cost of deleting the ranges.
func (m *Machine) Unneeded(s *Sweep, maxSteps int, found []Range) (_ []Range, steps int) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[s.Feed]
	if t == nil {
		s.Done = true
		return found, 0
	}
	if s.at.Seq <= t.trimmed.Seq {
		// The sweep is new, or a Trim has overtaken it since the last call.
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

// storedAfter returns the first range after pos that has no hole, up to the next hole or the head.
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

// firstUnneeded narrows r to a range that every cursor has settled, and before which r has only needed messages. The
// result may be empty. The search continues at its end, which is after the start of r.
func (t *feed) firstUnneeded(r Range) (_ Range, lookups int) {
	if floor := t.floor(); r.From <= floor.Seq {
		// This is the case for messages that are settled in order. It does not visit the cursors.
		return r.intersect(between(r.begin(), floor)), 0
	}
	for _, c := range t.cursors {
		lookups++
		settled := c.nextSettled(r.begin())
		if settled.From > r.Through {
			// The cursor needs everything up to there, which may skip many holes.
			return between(settled.begin(), settled.begin()), lookups
		}
		r = r.intersect(settled)
	}
	return r, lookups
}

// beforeRecoverable narrows r to the part before its first kept message. If r starts with one, the result is an empty range at the
// end of that message's run.
func (t *feed) beforeRecoverable(r Range) (_ Range, lookups int) {
	if r.After == r.Before {
		return r, 0
	}
	for _, c := range t.dropping {
		lookups++
		switch recoverable, ok := c.nextRecoverable(r.From); {
		case !ok || recoverable.Before.Messages >= r.After.Messages:
			// The cursor keeps nothing of r.
		case recoverable.From <= r.From, recoverable.Before.Messages <= r.Before.Messages:
			return between(recoverable.end(), recoverable.end()), lookups
		default:
			r = between(r.begin(), recoverable.begin())
		}
	}
	return r, lookups
}

// nextSettled returns the first range that c has settled and that ends after pos. If there is none, it returns an empty
// range at the topic's head.
func (c *cursor) nextSettled(pos Position) Range {
	if pos.Seq < c.floor.Seq {
		return between(pos, c.floor)
	}
	if r, ok := c.ranges.next(pos.Seq + 1); ok {
		return r
	}
	return between(c.end(), c.feed.head) // what a suspended cursor has missed
}
