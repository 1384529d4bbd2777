package shard

// Redelivering a dropped message appends a copy of it to the feed, for one subscription only. The copy is stored like any
// message. But nobody published the copy, and it must not affect the feed's other subscriptions (G17). So the feed remembers
// which ranges of seqs are copies (feed.copies), and replay skips these ranges:
//   - A seek does not put a copy back into the backlog once the cursor has settled (acknowledged or dropped) the copy.
//   - Deleting copies therefore does not limit how far back a cursor can seek, and a history (the messages retained for replay)
//     need not retain copies.
//
// For example, if seq 12 is a settled copy, a seek back to seq 10 puts 11 and 13 back into the backlog, but not 12.
//
// A range of copies is forgotten once no seek can reach it. Each remaining range is preceded by a message that is still stored,
// so a feed has no more ranges than stored messages.

func (ac *applyContext) copiesOf(t *feed) spanWriter {
	return spanWriter{&t.copies, ac, keyCopies, t.id}
}

// contiguousAfter returns the seq after which the feed stores every message, apart from copies.
func (t *feed) contiguousAfter() uint64 { return max(t.trimmed.Seq, t.brokenThrough) }

// noteDeleted records that the messages in r have been deleted. Unless they were all copies, no seek can go back past r any more,
// so contiguousAfter advances. noteDeleted then forgets the ranges of copies that no seek can reach.
func (ac *applyContext) noteDeleted(t *feed, r Range) {
	copies, ok := t.copies.next(r.From)
	onlyCopies := ok && r.Before.Covers(copies.Before) && copies.After.Covers(r.After)
	if !onlyCopies && r.Through > t.brokenThrough {
		t.brokenThrough = r.Through
		ac.touchFeed(t)
	}
	if t.brokenThrough <= t.trimmed.Seq {
		// The trimmed position (the end of the feed's deleted front) has passed every hole. Clear brokenThrough, because it would
		// otherwise hold contiguousAfter in place when a Prepend adds older messages and moves the trimmed position back.
		t.brokenThrough = 0
	}
	w := ac.copiesOf(t)
	for first, ok := w.atOrAfter(0); ok; first, ok = w.atOrAfter(0) {
		isReachable := first.Through > t.contiguousAfter()
		if isReachable && first.From > t.trimmed.Seq {
			return
		}
		w.absorb(first.begin())
		if isReachable {
			// The range begins before the trimmed position. Keep only the part after that position, because a Prepend may add
			// real messages before it, whose running totals would collide with those of the range.
			w.add(between(t.trimmed, first.end()))
		}
	}
}

// settledCopies returns the copies after a position that c has settled and that are not recoverable. It returns false if the
// position is inconsistent with the copies.
func (c *cursor) settledCopies(after Position) (list []Range, ok bool) {
	t := c.feed
	var settled []Range
	for r, found := t.copies.next(after.Seq + 1); found; r, found = t.copies.atOrAfter(r.From + 1) {
		part := r.intersect(between(after, t.head))
		settled, ok = c.appendSettled(part, settled)
		if !ok || !part.begin().follows(after) {
			return nil, false
		}
	}
	for _, r := range settled {
		list = c.appendUnrecoverable(r, list)
	}
	return list, true
}

// appendUnrecoverable appends to buf, in order, the parts of r that lie outside c's recoverable extents.
func (c *cursor) appendUnrecoverable(r Range, buf []Range) []Range {
	for c.drops != nil {
		extent, ok := c.nextRecoverable(r.From)
		if !ok || extent.From > r.Through {
			break
		}
		recoverable := extent.intersect(r)
		buf = appendPiece(buf, between(r.begin(), recoverable.begin()))
		if recoverable.Through == r.Through {
			return buf
		}
		r = between(recoverable.end(), r.end())
	}
	return appendPiece(buf, r)
}

// BacklogAfter returns the backlog that a subscription would have after a valid seek to a position.
func (m *Machine) BacklogAfter(sub uint64, to Position) Totals {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return Totals{}
	}
	copies, _ := c.settledCopies(to)
	return c.feed.head.Totals.Sub(to.Totals).Sub(sumOf(copies))
}

// firstCopies returns the part of r that the first range of copies in r covers. If r has no copies, the result is an empty range,
// located where the next copies after r start, or at the feed's head if there are none.
func (t *feed) firstCopies(r Range) Range {
	switch copies, ok := t.copies.next(r.From); {
	case !ok:
		return between(t.head, t.head)
	case copies.From > r.Through:
		return between(copies.begin(), copies.begin())
	default:
		return r.intersect(copies)
	}
}
