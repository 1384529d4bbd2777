package shard

// This file keeps redelivered messages out of a replay (G17). A replay starts with a seek, which moves a subscription back in its
// feed (the log of messages that the subscription reads).
//
// Redelivering a dropped message appends a copy of it to the feed, for one subscription only. Nobody published the copy, so a
// replay should not repeat it. The feed therefore lists the ranges of copies in feed.copies, and seeks skip them. For example, if
// the message with seq (sequence number) 12 is an acknowledged copy, a seek back to seq 10 puts 11 and 13 back into the backlog,
// but not 12.
//
// A seek cannot go back past a message that is missing from the feed, because the replay would be incomplete. A deleted copy is
// no such obstacle, so copies need not be retained for replay.
//
// feed.copies stays bounded, because noteDeleted forgets a range once no seek can reach it. Between any two remaining ranges lies
// a message that is still stored.

func (ac *applyContext) copiesOf(t *feed) spanWriter {
	return spanWriter{&t.copies, ac, keyCopies, t.id}
}

// contiguousAfter returns the lowest seq that a seek can go back to. After that seq, only copies may have been deleted.
func (t *feed) contiguousAfter() uint64 { return max(t.trimmed.Seq, t.brokenThrough) }

// noteDeleted updates how far back a seek can go after r has been deleted, and forgets the copies that are then out of reach.
//
// Deleting published messages from the middle of a feed breaks the feed for replay, and feed.brokenThrough is the seq at which
// the last break ends. For example, if 1..4 and 8..9 are deleted, feed.trimmed is at 4 and brokenThrough is 9. A seek can then
// replay from message 10 on, although 5..7 are still stored.
func (ac *applyContext) noteDeleted(t *feed, r Range) {
	copies, ok := t.copies.next(r.From)
	onlyCopies := ok && r.Before.Covers(copies.Before) && copies.After.Covers(r.After)
	if !onlyCopies && r.Through > t.brokenThrough {
		t.brokenThrough = r.Through
		ac.touchFeed(t)
	}
	if t.brokenThrough <= t.trimmed.Seq {
		// The feed's deleted front (t.trimmed) now includes the last break, so forget the break. A Prepend operation may later
		// refill the front with older messages that were retained for replay (see history.go), and a leftover brokenThrough would
		// keep seeks from reaching them.
		t.brokenThrough = 0
	}
	w := ac.copiesOf(t)
	for first, ok := w.atOrAfter(0); ok; first, ok = w.atOrAfter(0) {
		isReachable := first.Through > t.contiguousAfter()
		if isReachable && first.From > t.trimmed.Seq {
			return
		}
		// Remove the range from t.copies. absorb removes the first range when given that range's own start.
		w.absorb(first.begin())
		if isReachable {
			// The oldest copies of this range lay in the feed's deleted front. Keep only the rest. A Prepend may refill the front
			// with published messages, which must not be mistaken for copies.
			w.add(between(t.trimmed, first.end()))
		}
	}
}

// settledCopies returns the copies that stay out of the backlog when c seeks to the given position. These are the copies after
// that position that c has acknowledged, or has dropped and cannot recover. It returns false if the position is inconsistent with
// the recorded ranges of copies.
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

// appendUnrecoverable appends r to buf, leaving out the dropped messages that c can still recover.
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

// firstCopies returns the first run of copies within r, for a Sweep with OnlyCopies. If r has no copies, it returns an empty
// range at the position where the sweep should continue: just before the next copies, or else at the feed's head.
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
