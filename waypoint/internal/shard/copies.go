package shard

// A redelivered copy is stored in the feed like any message. But nobody published the copy, and it must cost the other
// subscriptions nothing (G17). So the feed remembers the ranges of its copies (feed.copies), and replay skips these ranges:
//
//   - A seek leaves the settled copies settled.
//   - Deleting copies therefore does not limit how far back a cursor can seek, and a history need not retain copies.
//
// For example, if seq 12 is a settled copy, a seek back to seq 10 returns 11 and 13 to the backlog, but not 12.
//
// A range of copies is forgotten once no seek can reach it. A stored message precedes each remaining range, which bounds the
// number of ranges.

func (ac *applyContext) copiesOf(t *feed) spanWriter {
	return spanWriter{&t.copies, ac, keyCopies, t.id}
}

// contiguousAfter returns the seq after which the feed stores every message, apart from copies.
func (t *feed) contiguousAfter() uint64 { return max(t.trimmed.Seq, t.brokenThrough) }

// noteDeleted updates contiguousAfter and the copies after the messages in r have been deleted.
func (ac *applyContext) noteDeleted(t *feed, r Range) {
	copies, ok := t.copies.next(r.From)
	onlyCopies := ok && r.Before.Covers(copies.Before) && copies.After.Covers(r.After)
	if !onlyCopies && r.Through > t.brokenThrough {
		t.brokenThrough = r.Through
		ac.touchFeed(t)
	}
	if t.brokenThrough <= t.trimmed.Seq {
		t.brokenThrough = 0 // a Prepend may move the trimmed position back
	}
	w := ac.copiesOf(t)
	for first, ok := w.atOrAfter(0); ok; first, ok = w.atOrAfter(0) {
		isReachable := first.Through > t.contiguousAfter()
		if isReachable && first.From > t.trimmed.Seq {
			return
		}
		w.absorb(first.begin())
		if isReachable {
			// The start of the range is trimmed, and a Prepend may reuse the totals there. Keep only the rest.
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

// firstCopies narrows r to the first range of copies in r. If r has no copies, the result is an empty range at the start of the
// next copies, or at the head.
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
