package shard

import (
	"cmp"
	"slices"
)

// start makes a cursor. A second start of a subscription finds the first one's.
func (t *turn) start(i int, x *Start) {
	m := t.m
	if c := m.cursors[x.Sub]; c != nil {
		t.result.Started = append(t.result.Started, Started{Sub: x.Sub, Topic: c.topic.id, Found: true, Start: c.start,
			Refused: c.topic.view != x.view()})
		return
	}
	if x.Sub == 0 || x.Address == "" {
		t.fault("Start", i, x.Sub, "a subscription has no id or no address")
		t.result.Started = append(t.result.Started, Started{Sub: x.Sub, Refused: true})
		return
	}
	topic := t.needTopic(x.view())
	c := &cursor{sub: x.Sub, topic: topic, owner: x.Owner, name: x.Name, limits: x.Limits, start: topic.head,
		floor: topic.head, done: topic.head.Totals}
	m.cursors[x.Sub] = c
	topic.addCursor(c)
	m.rankAge(c, m.time)
	m.lookLater(c, 0)
	t.touch(c, dirtyCursor|dirtyPlace)
	t.result.Started = append(t.result.Started, Started{Sub: x.Sub, Topic: topic.id, Start: c.start})
}

// needTopic finds the topic, or begins it at the shard's last seq.
func (t *turn) needTopic(view View) *topic {
	m := t.m
	if topic := m.topics[view]; topic != nil {
		return topic
	}
	m.header.LastTopic++
	topic := newTopic(m.header.LastTopic, view, Position{Seq: m.header.LastSeq})
	topic.tailChanged = true
	m.enter(topic)
	t.topics = append(t.topics, topic)
	return topic
}

// endCursor removes a cursor, and its topic with all messages if it was the last.
func (t *turn) endCursor(sub uint64) {
	m := t.m
	c := m.cursors[sub]
	if c == nil {
		return
	}
	delete(m.cursors, sub)
	c.topic.removeCursor(c)
	m.unrankAge(c)
	m.lookNever(c)
	t.delete(KeyCursor, sub)
	t.delete(KeyPlace, sub)
	if len(c.gap) > 0 {
		t.delete(KeyGap, sub)
	}
	if len(c.ranges) > 0 {
		t.deleteAll(KeyRange, sub)
	}
	if c.standing != (Standing{}) {
		t.delete(KeyStanding, sub)
	}
	if c.lostSince != 0 {
		t.delete(KeyLoss, sub)
	}
	if len(c.failed) > 0 {
		t.deleteAll(KeyDeliveries, sub)
		t.deleteAll(KeyNotes, sub)
	}
	if len(c.topic.cursors) == 0 {
		t.removeTopic(c.topic)
	}
}

func (t *turn) removeTopic(topic *topic) {
	t.m.leave(topic)
	t.delete(KeyTopic, topic.id)
	if len(topic.holes) > 0 {
		t.deleteAll(KeyHole, topic.id)
	}
	if topic.head.Seq > topic.tail.Seq {
		t.deleteAll(KeyMessage, topic.id)
	}
	t.deleteLarge(topic, 0, ^uint64(0))
	t.forgetProducers(topic)
}

func (t *turn) limits(x *SetLimits) {
	c := t.m.cursors[x.Sub]
	if c == nil || c.limits == x.Limits {
		return
	}
	since := t.m.since(c)
	c.limits = x.Limits
	c.topic.rank(c)
	t.m.rankAge(c, since)
	t.touch(c, dirtyCursor)
}

// attach makes the link the only holder: what an earlier link holds is not its own any more.
func (t *turn) attach(x *Attach) {
	c := t.m.cursors[x.Sub]
	taken := c != nil && x.Gen > c.gen && !c.shared
	t.result.Attached = append(t.result.Attached, taken)
	if !taken {
		return
	}
	c.gen = x.Gen
	c.holders = append(c.holders[:0], Holder{Router: x.Router, Boot: x.Boot, Gen: x.Gen})
	t.touch(c, dirtyCursor)
	t.mark(x.Sub, x.Mark)
}

func (t *turn) leave(x *Leave) {
	if c := t.m.cursors[x.Sub]; c != nil && !c.shared {
		t.letGo(c, func(h Holder) bool { return h.Gen == x.Gen }, x.Mark)
	}
}

// letGo takes a holder away, and the mark down if it was the last.
func (t *turn) letGo(c *cursor, is func(Holder) bool, mark uint64) {
	i := slices.IndexFunc(c.holders, is)
	if i < 0 {
		return
	}
	c.holders = slices.Delete(c.holders, i, i+1)
	t.touch(c, dirtyCursor)
	if low := max(mark, c.floor.Seq); mark != 0 && len(c.holders) == 0 && low < c.mark {
		c.mark = low
		t.touch(c, dirtyPlace)
	}
}

// share has a cursor's deliveries go to several links. It stays so.
func (t *turn) share(sub uint64) {
	if c := t.m.cursors[sub]; c != nil && !c.shared {
		c.shared, c.holders = true, nil
		t.touch(c, dirtyCursor)
	}
}

// join adds a router to those that may hold deliveries of a shared cursor.
func (t *turn) join(x *Join) {
	c := t.m.cursors[x.Sub]
	if c == nil || !c.shared {
		return
	}
	if h := (Holder{Router: x.Router, Boot: x.Boot}); !slices.Contains(c.holders, h) {
		c.holders = append(c.holders, h)
		t.touch(c, dirtyCursor)
	}
	t.mark(x.Sub, x.Mark)
}

func (t *turn) quit(x *Quit) {
	if c := t.m.cursors[x.Sub]; c != nil && c.shared {
		t.letGo(c, func(h Holder) bool { return h == Holder{Router: x.Router, Boot: x.Boot} }, x.Mark)
	}
}

func (t *turn) mark(sub, mark uint64) {
	if c := t.m.cursors[sub]; c != nil && mark > c.mark {
		c.mark = mark
		t.touch(c, dirtyPlace)
	}
}

func (t *turn) giveUp(part string, item int, x *GiveUp) {
	if x.Cause == 0 {
		t.fault(part, item, x.Sub, "giving up needs a cause")
		return
	}
	t.settle(part, item, x.Sub, x.Ranges, x.Cause)
}

// keptMessage is a message that this command brought.
type keptMessage struct {
	topic *topic
	at    Position
}

// evict gives up what may be of this very command. There, positions and totals are what the leader foresaw, not what it has
// read: one that is wrong would stay in the cursor for ever, so they are compared.
func (t *turn) evict(item int, x *GiveUp) {
	if c := t.m.cursors[x.Sub]; c != nil && len(t.kept) > 0 {
		for _, r := range x.Ranges {
			if !t.foreseen(c.topic, max(r.From, 1)-1, r.Before) || !t.foreseen(c.topic, r.Through, r.At) {
				t.fault("Evict", item, x.Sub, "positions of this command are not where they were foreseen")
				return
			}
		}
	}
	t.giveUp("Evict", item, x)
}

// foreseen says whether these are the topic's totals up to seq, if seq is not before what this command kept there.
func (t *turn) foreseen(topic *topic, seq uint64, at Totals) bool {
	i, found := slices.BinarySearchFunc(t.kept, seq, func(k keptMessage, seq uint64) int { return cmp.Compare(k.at.Seq, seq) })
	if !found {
		i--
	}
	for ; i >= 0; i-- {
		if t.kept[i].topic == topic {
			return t.kept[i].at.Totals == at
		}
	}
	return true
}

// settle takes what is not settled yet of the ranges as confirmed (cause zero) or given up.
func (t *turn) settle(part string, item int, sub uint64, ranges []Range, cause Cause) {
	c := t.m.cursors[sub]
	if c == nil {
		return
	}
	t.touch(c, 0)
	for _, r := range ranges {
		var ok bool
		if t.pieces, ok = c.rest(r, t.pieces[:0]); !ok {
			t.fault(part, item, sub, "a range's totals don't fit the cursor")
			continue
		}
		for _, piece := range t.pieces {
			c.settle(piece, cause, t.result.Index)
		}
		if len(t.pieces) > 0 && cause.OfLimit() {
			c.lost(t.m.time)
		}
	}
	t.forgetFailed(c)
	c.topic.rank(c)
	t.m.frontMoved(c)
}

// forgetFailed drops what is counted of messages that are settled now.
func (t *turn) forgetFailed(c *cursor) {
	if len(c.failed) == 0 {
		return
	}
	c.forgetFailed(func(f failed) {
		if f.count > 0 || f.failures > 0 {
			t.delete(KeyDeliveries, c.sub, f.seq)
		}
		if f.noted > 0 {
			t.delete(KeyNotes, c.sub, f.seq)
		}
	})
}

func (t *turn) fail(x *Fail) {
	c := t.m.cursors[x.Sub]
	if c == nil || x.Seq > c.topic.head.Seq || c.settled(x.Seq) {
		return
	}
	if x.Count == 0 && x.Failures == 0 {
		return
	}
	f := c.needFailed(x.Seq)
	f.count, f.failures = max(f.count, x.Count), max(f.failures, x.Failures)
	record := DeliveriesRecord{Count: f.count, Failures: f.failures}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyDeliveries, x.Sub, x.Seq)
}

func (t *turn) note(x *Note) {
	c := t.m.cursors[x.Sub]
	if c == nil || x.Seq > c.topic.head.Seq || c.settled(x.Seq) {
		return
	}
	f := c.needFailed(x.Seq)
	f.noted++
	record := NotesRecord{Version: f.noted, Notes: x.Notes}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyNotes, x.Sub, x.Seq)
}

func (t *turn) heard(x *Heard) {
	c := t.m.cursors[x.Sub]
	if c == nil || len(c.gap) == 0 || c.gap[0].Version > x.Version {
		return
	}
	t.touch(c, dirtyGap)
	c.gap = c.gap.heard(x.Version)
}

func (t *turn) stand(x *Stand) {
	if c := t.m.cursors[x.Sub]; c != nil && c.standing != x.Standing {
		c.standing = x.Standing
		t.touch(c, dirtyStanding)
	}
}

func (t *turn) rename(x *Rename) {
	if c := t.m.cursors[x.Sub]; c != nil && c.name != x.Name {
		c.name = x.Name
		t.touch(c, dirtyCursor)
	}
}

// touch says that these records of c have to be written.
func (t *turn) touch(c *cursor, d dirty) {
	c.dirty |= d
	if !c.listed {
		c.listed = true
		t.cursors = append(t.cursors, c)
	}
}

func (t *turn) writeCursor(c *cursor) {
	d := c.dirty
	c.dirty, c.listed = 0, false
	if t.m.cursors[c.sub] != c {
		return // ended
	}
	if d&dirtyCursor != 0 {
		record := c.cursorRecord()
		t.value = record.Append(t.value[:0])
		t.set(t.value, KeyCursor, c.sub)
	}
	if d&dirtyPlace != 0 {
		record := c.placeRecord()
		t.value = record.Append(t.value[:0])
		t.set(t.value, KeyPlace, c.sub)
	}
	if d&dirtyGap != 0 {
		t.writeGap(c)
	}
	if d&dirtyStanding != 0 {
		t.writeStanding(c)
	}
	if d&dirtyLoss != 0 {
		t.writeLoss(c)
	}
	if d&dirtyRanges != 0 {
		t.writeSpans(KeyRange, c.sub, c.rangesBefore, c.ranges)
	}
}

func (t *turn) writeStanding(c *cursor) {
	if c.standing == (Standing{}) {
		t.delete(KeyStanding, c.sub)
		return
	}
	record := StandingRecord{Standing: c.standing}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyStanding, c.sub)
}

func (t *turn) writeGap(c *cursor) {
	if len(c.gap) == 0 {
		t.delete(KeyGap, c.sub)
		return
	}
	record := GapRecord{Pieces: c.gap}
	t.value = record.Append(t.value[:0])
	t.set(t.value, KeyGap, c.sub)
}

// writeSpans writes what has changed.
func (t *turn) writeSpans(kind KeyKind, owner uint64, before, after spans) {
	before.diff(after, func(from uint64) {
		t.delete(kind, owner, from)
	}, func(s *Settled) {
		record := SpanRecord{Through: s.Through, Before: s.Before, At: s.At, Cause: s.Cause}
		t.value = record.Append(t.value[:0])
		t.set(t.value, kind, owner, s.From)
	})
}
