package shard

import "slices"

// trim frees storage by deleting the messages of x.Range that no subscription needs any more. A feed is an ordered log of
// messages, and each subscription reads its feed through a cursor.
//
// A deletion at the front (oldest end) of the feed advances feed.trimmed, the position up to which all messages are deleted. A
// deletion elsewhere leaves a hole, which records the deleted range and its totals (message and byte counts). For example, if
// feed.trimmed is at 10, deleting 13-15 leaves a hole. Deleting 11-12 then removes the hole, and moves feed.trimmed to 15.
func (ac *applyContext) trim(i int, x *Trim) {
	feed := ac.m.feedsByID[x.Feed]
	if feed == nil {
		return
	}
	r, ok := feed.clamp(x.Range)
	if ok {
		ac.pieces, ok = feed.unneeded(r, ac.pieces[:0], &ac.spare)
	}
	if !ok {
		ac.fault("Trim", i, 0, "range totals are inconsistent with the feed")
		return
	}
	for _, piece := range ac.pieces {
		// Skip the messages that an earlier Trim has deleted, so that no message is counted twice.
		ac.spare, ok = feed.holes.subtract(piece, ac.spare[:0])
		if !ok {
			ac.fault("Trim", i, 0, "range totals are inconsistent with the feed's holes")
			continue
		}
		for _, r := range ac.spare {
			ac.deleteMessages(feed, r)
			ac.noteDeleted(feed, r)
		}
	}
}

func (ac *applyContext) deleteMessages(feed *feed, r Range) {
	ac.deleteReferences(keyMessage, feed.id, r.From, r.Through)
	// An unfinished fork has copied the feed's records up to f.through, so delete the copies too.
	if f := feed.fork; f != nil && r.From <= f.through {
		ac.deleteReferences(keyMessage, f.id, r.From, r.Through)
	}
	ac.deleteTails(feed, r.From, r.Through)
	ac.result.Trimmed = ac.result.Trimmed.Add(r.Totals())
	if r.Before.Messages != feed.trimmed.Totals.Messages {
		// A stored message precedes r, so the trimmed position cannot move.
		ac.holesOf(feed).add(r)
		return
	}
	// If r reaches the first hole, the trimmed position also moves past the hole.
	feed.trimmed = ac.holesOf(feed).absorb(r.end())
	ac.touchFeed(feed)
}

// touchFeed marks the feed's record as changed, and lists the feed in ac.feeds so that writeFeed stores the record.
func (ac *applyContext) touchFeed(feed *feed) {
	if !feed.dirty {
		feed.dirty = true
		ac.feeds = append(ac.feeds, feed)
	}
}

func (ac *applyContext) writeFeed(feed *feed) {
	feed.dirty = false
	if ac.m.feedsByID[feed.id] != feed {
		return // deleted by this command
	}
	ac.m.updateNonEmpty(feed)
	ac.setProto(feed.record(), keyFeed, feed.id)
}

// clamp intersects r with the range between the feed's trimmed position and its head (newest end). An empty result has Through <
// From. clamp returns false if the message and byte counts in r are impossible for this feed (see Position.follows).
func (t *feed) clamp(r Range) (Range, bool) {
	empty := Range{From: 1}
	if r.After == r.Before {
		return empty, true
	}
	if r.After == t.head.Totals {
		// No message follows r, so extend r to the head.
		r.Through = t.head.Seq
	}
	if !t.head.follows(r.end()) {
		return r, false
	}
	if r.Through <= t.trimmed.Seq {
		// An earlier Trim has deleted all of r. That makes r stale, not inconsistent.
		return empty, true
	}
	if r.From <= t.trimmed.Seq {
		r.From = t.trimmed.Seq + 1
		r.Before = t.trimmed.Totals
	}
	return r, r.begin().follows(t.trimmed) && r.end().follows(r.begin())
}

// unneeded appends to buf, in order, the parts of r that every cursor has settled (acknowledged or dropped). r must be a result
// of clamp. It returns false if r's totals are inconsistent.
//
// A cursor's floor is the position up to which the cursor has settled every message. So if r ends at or below the lowest floor,
// all of r is unneeded, and the call does not have to visit every cursor.
func (t *feed) unneeded(r Range, buf []Range, spare *[]Range) ([]Range, bool) {
	if r.Through < r.From {
		return buf, true
	}
	buf = append(buf, r)
	if r.Through <= t.floor().Seq {
		// All of r is unneeded, so it only remains to check that r's totals are consistent with a cursor's floor. All replicas
		// must reach the same result, so use the first cursor that needs messages. Do not use t.floor(): if several cursors share
		// the lowest floor, replicas may pick different ones.
		i := slices.IndexFunc(t.cursors, func(c *cursor) bool { return !c.needsNothing() })
		return buf, i < 0 || t.cursors[i].floor.follows(r.end())
	}
	// Each cursor narrows buf to the parts that the cursor has settled. The narrowed list is built in other, a scratch buffer
	// that the caller lends through spare, and then the two buffers are swapped.
	other := *spare
	for _, c := range t.cursors {
		if c.floor.Seq >= r.Through || c.needsNothing() {
			// The cursor needs no message of r.
			continue
		}
		other = other[:0]
		for _, piece := range buf {
			var ok bool
			if other, ok = c.appendSettled(piece, other); !ok {
				return nil, false
			}
		}
		buf, other = other, buf
		if len(buf) == 0 {
			break
		}
	}
	*spare = other
	return buf, true
}

// appendSettled appends the settled parts of r to buf, in order. It returns false if r's totals are inconsistent.
func (c *cursor) appendSettled(r Range, buf []Range) ([]Range, bool) {
	// The settled messages are in three places: up to the floor, in c.ranges, and, for a suspended cursor, after the position at
	// which the cursor began to drop all new messages.
	if r.From <= c.floor.Seq {
		part := r
		if part.Through > c.floor.Seq {
			part.Through = c.floor.Seq
			part.After = c.floor.Totals
		}
		if !c.floor.follows(part.begin()) || !r.end().follows(part.end()) {
			return buf, false
		}
		buf = appendPiece(buf, part)
	}
	for e, ok := c.ranges.next(r.From); ok && e.From <= r.Through; e, ok = c.ranges.atOrAfter(e.From + 1) {
		part := e
		if part.From < r.From {
			part.From = r.From
			part.Before = r.Before
		}
		if part.Through > r.Through {
			part.Through = r.Through
			part.After = r.After
		}
		// The totals of the intersection must be consistent with both r and the settled range e.
		if !part.begin().follows(r.begin()) || !part.begin().follows(e.begin()) ||
			!r.end().follows(part.end()) || !e.end().follows(part.end()) ||
			!part.end().follows(part.begin()) {
			return buf, false
		}
		buf = appendPiece(buf, part)
	}
	if part := c.afterSuspension(r); part.After != part.Before {
		if !part.begin().follows(r.begin()) || !r.end().follows(part.begin()) {
			return buf, false
		}
		buf = append(buf, part)
	}
	return buf, true
}
