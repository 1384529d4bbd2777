package shard

// A redelivered copy is stored in its topic like any message, but it was not published, and must cost the other
// subscriptions nothing (G17). So the topic remembers the ranges of its copies, and replay passes over them:
//
//   - A seek leaves the settled copies settled.
//   - Deleting copies therefore does not limit how far back a cursor can seek, and a history need not retain them.
//
// A range is forgotten once no seek can reach it. A stored message precedes each of the others, which bounds their number.

func (ac *applyContext) copiesOf(t *feed) spanWriter {
	return spanWriter{&t.copies, ac, keyCopies, t.id}
}

// contiguousAfter returns the seq after which the topic stores every message, apart from copies.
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
			// Its start is trimmed, and a Prepend may reuse those totals.
			w.add(between(t.trimmed, first.end()))
		}
	}
}

// settledCopies returns the copies after a position that c has settled and does not keep. It returns false if the position is
// inconsistent with them.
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

// appendUnrecoverable appends the parts of r that are in none of c's kept runs to buf, in order.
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

// firstCopies narrows r to its first copies. If it has none, the result is an empty range where the next ones begin.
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
