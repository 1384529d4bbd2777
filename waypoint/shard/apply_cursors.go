package shard

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// createCursor makes a cursor. A second start of a subscription finds the first one's.
func (t *applyContext) createCursor(i int, x *CreateCursor) {
	m := t.m
	if c := m.cursors[x.Sub]; c != nil {
		t.result.Created = append(t.result.Created, CreateResult{Sub: x.Sub, Topic: c.topic.id, Found: true, Start: c.start,
			Refused: c.topic.view != x.view()})
		return
	}
	if x.Sub == 0 || x.Address == "" {
		t.fault("Start", i, x.Sub, "a subscription has no id or no address")
		t.result.Created = append(t.result.Created, CreateResult{Sub: x.Sub, Refused: true})
		return
	}
	topic := t.ensureTopic(x.view())
	c := &cursor{sub: x.Sub, topic: topic, owner: x.Owner, name: x.Name, limits: x.Limits, start: topic.head,
		progress: progress{floor: topic.head}, done: topic.head.Totals}
	m.cursors[x.Sub] = c
	topic.addCursor(c)
	m.rankAge(c, m.time)
	m.lookLater(c, 0)
	t.touch(c, dirtyCursor|dirtyProgress)
	t.result.Created = append(t.result.Created, CreateResult{Sub: x.Sub, Topic: topic.id, Start: c.start})
}

// ensureTopic finds the topic, or begins it at the shard's last seq.
func (t *applyContext) ensureTopic(view View) *topic {
	m := t.m
	if topic := m.topics[view]; topic != nil {
		return topic
	}
	m.last.topic++
	topic := newTopic(m.last.topic, view, Position{Seq: m.last.seq})
	topic.trimmedDirty = true
	m.enter(topic)
	t.topics = append(t.topics, topic)
	return topic
}

// deleteCursor removes a cursor, and its topic with all messages if it was the last.
func (t *applyContext) deleteCursor(sub uint64) {
	m := t.m
	c := m.cursors[sub]
	if c == nil {
		return
	}
	delete(m.cursors, sub)
	c.topic.removeCursor(c)
	m.unrankAge(c)
	m.lookNever(c)
	t.delete(keyCursor, sub)
	t.delete(keyProgress, sub)
	if len(c.gap) > 0 {
		t.delete(keyGap, sub)
	}
	if len(c.ranges) > 0 {
		t.deleteAll(keyRange, sub)
	}
	if c.status != (SubscriptionStatus{}) {
		t.delete(keyStatus, sub)
	}
	if c.lostSince != 0 {
		t.delete(keyLoss, sub)
	}
	if len(c.failed) > 0 {
		t.deleteAll(keyDeliveries, sub)
		t.deleteAll(keyAnnotations, sub)
	}
	if len(c.topic.cursors) == 0 {
		t.removeTopic(c.topic)
	}
}

func (t *applyContext) removeTopic(topic *topic) {
	t.m.leave(topic)
	t.delete(keyTopic, topic.id)
	if len(topic.holes) > 0 {
		t.deleteAll(keyHole, topic.id)
	}
	if topic.head.Seq > topic.trimmed.Seq {
		t.deleteAll(keyMessage, topic.id)
	}
	t.deleteTails(topic, 0, ^uint64(0))
	t.deleteProducers(topic)
}

func (t *applyContext) setLimits(x *SetLimits) {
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
func (t *applyContext) attach(x *Attach) {
	c := t.m.cursors[x.Sub]
	taken := c != nil && x.Gen > c.gen && !c.shared
	t.result.Attached = append(t.result.Attached, taken)
	if !taken {
		return
	}
	c.gen = x.Gen
	c.holders = append(c.holders[:0], Holder{Router: x.Router, Incarnation: x.Incarnation, Gen: x.Gen})
	t.touch(c, dirtyCursor)
	t.raiseHighWaterMark(x.Sub, x.HighWaterMark)
}

func (t *applyContext) detach(x *Detach) {
	if c := t.m.cursors[x.Sub]; c != nil && !c.shared {
		t.removeHolder(c, func(h Holder) bool { return h.Gen == x.Gen }, x.HighWaterMark)
	}
}

// removeHolder takes a holder away, and the mark down if it was the last.
func (t *applyContext) removeHolder(c *cursor, is func(Holder) bool, mark uint64) {
	i := slices.IndexFunc(c.holders, is)
	if i < 0 {
		return
	}
	c.holders = slices.Delete(c.holders, i, i+1)
	t.touch(c, dirtyCursor)
	if low := max(mark, c.floor.Seq); mark != 0 && len(c.holders) == 0 && low < c.highWaterMark {
		c.highWaterMark = low
		t.touch(c, dirtyProgress)
	}
}

// share has a cursor's deliveries go to several links. It stays so.
func (t *applyContext) share(sub uint64) {
	if c := t.m.cursors[sub]; c != nil && !c.shared {
		c.shared, c.holders = true, nil
		t.touch(c, dirtyCursor)
	}
}

// joinShared adds a router to those that may hold deliveries of a shared cursor.
func (t *applyContext) joinShared(x *JoinShared) {
	c := t.m.cursors[x.Sub]
	if c == nil || !c.shared {
		return
	}
	if h := (Holder{Router: x.Router, Incarnation: x.Incarnation}); !slices.Contains(c.holders, h) {
		c.holders = append(c.holders, h)
		t.touch(c, dirtyCursor)
	}
	t.raiseHighWaterMark(x.Sub, x.HighWaterMark)
}

func (t *applyContext) leaveShared(x *LeaveShared) {
	if c := t.m.cursors[x.Sub]; c != nil && c.shared {
		t.removeHolder(c, func(h Holder) bool { return h == Holder{Router: x.Router, Incarnation: x.Incarnation} }, x.HighWaterMark)
	}
}

func (t *applyContext) raiseHighWaterMark(sub, mark uint64) {
	if c := t.m.cursors[sub]; c != nil && mark > c.highWaterMark {
		c.highWaterMark = mark
		t.touch(c, dirtyProgress)
	}
}

func (t *applyContext) drop(part string, item int, x *Drop) {
	if x.Cause == 0 {
		t.fault(part, item, x.Sub, "giving up needs a cause")
		return
	}
	t.settle(part, item, x.Sub, x.Ranges, x.Cause)
}

// storedMessage is a message that this command brought.
type storedMessage struct {
	topic *topic
	at    Position
}

// evict gives up what may be of this very command. There, positions and totals are what the leader foresaw, not what it has
// read: one that is wrong would stay in the cursor for ever, so they are compared.
func (t *applyContext) evict(item int, x *Drop) {
	if c := t.m.cursors[x.Sub]; c != nil && len(t.stored) > 0 {
		for _, r := range x.Ranges {
			if !t.matchesProjection(c.topic, max(r.From, 1)-1, r.Before) || !t.matchesProjection(c.topic, r.Through, r.After) {
				t.fault("Evict", item, x.Sub, "positions of this command are not where they were foreseen")
				return
			}
		}
	}
	t.drop("Evict", item, x)
}

// matchesProjection says whether these are the topic's totals up to seq, if seq is not before what this command kept there.
func (t *applyContext) matchesProjection(topic *topic, seq uint64, at Totals) bool {
	i, found := slices.BinarySearchFunc(t.stored, seq, func(k storedMessage, seq uint64) int { return cmp.Compare(k.at.Seq, seq) })
	if !found {
		i--
	}
	for ; i >= 0; i-- {
		if t.stored[i].topic == topic {
			return t.stored[i].at.Totals == at
		}
	}
	return true
}

// settle takes what is not settled yet of the ranges as confirmed (cause zero) or given up.
func (t *applyContext) settle(part string, item int, sub uint64, ranges []Range, cause model.Cause) {
	c := t.m.cursors[sub]
	if c == nil {
		return
	}
	t.touch(c, 0)
	for _, r := range ranges {
		var ok bool
		if t.pieces, ok = c.subtract(r, t.pieces[:0]); !ok {
			t.fault(part, item, sub, "a range's totals don't fit the cursor")
			continue
		}
		for _, piece := range t.pieces {
			c.settle(piece, cause, t.result.Index)
		}
		if len(t.pieces) > 0 && cause.IsLimit() {
			c.recordLoss(t.m.time)
		}
	}
	t.pruneFailed(c)
	c.topic.rank(c)
	t.m.frontMoved(c)
}

// pruneFailed drops what is counted of messages that are settled now.
func (t *applyContext) pruneFailed(c *cursor) {
	if len(c.failed) == 0 {
		return
	}
	c.pruneFailed(func(f failedMessage) {
		if f.count > 0 || f.failures > 0 {
			t.delete(keyDeliveries, c.sub, f.seq)
		}
		if f.annotationVersion > 0 {
			t.delete(keyAnnotations, c.sub, f.seq)
		}
	})
}

func (t *applyContext) failDelivery(x *FailDelivery) {
	c := t.m.cursors[x.Sub]
	if c == nil || x.Seq > c.topic.head.Seq || c.settled(x.Seq) {
		return
	}
	if x.Count == 0 && x.Failures == 0 {
		return
	}
	f := c.ensureFailed(x.Seq)
	f.count, f.failures = max(f.count, x.Count), max(f.failures, x.Failures)
	r := &t.deliveriesRecord
	r.MinVersion, r.Count, r.Failures = pb.BaseVersion, f.count, f.failures
	t.setProto(r, keyDeliveries, x.Sub, x.Seq)
}

func (t *applyContext) annotate(x *Annotate) {
	c := t.m.cursors[x.Sub]
	if c == nil || x.Seq > c.topic.head.Seq || c.settled(x.Seq) {
		return
	}
	f := c.ensureFailed(x.Seq)
	f.annotationVersion++
	r := &pb.ShardAnnotationsRecord{MinVersion: pb.BaseVersion, Version: f.annotationVersion, Annotations: x.Annotations}
	t.setProto(r, keyAnnotations, x.Sub, x.Seq)
}

func (t *applyContext) ackGap(x *AckGap) {
	c := t.m.cursors[x.Sub]
	if c == nil || len(c.gap) == 0 || c.gap[0].Version > x.Version {
		return
	}
	t.touch(c, dirtyGap)
	c.gap = c.gap.ack(x.Version)
}

func (t *applyContext) setStatus(x *SetStatus) {
	if c := t.m.cursors[x.Sub]; c != nil && c.status != x.Status {
		c.status = x.Status
		t.touch(c, dirtyStatus)
	}
}

func (t *applyContext) rename(x *Rename) {
	if c := t.m.cursors[x.Sub]; c != nil && c.name != string(x.Name) {
		c.name = string(x.Name)
		t.touch(c, dirtyCursor)
	}
}

// touch says that these records of c have to be written.
func (t *applyContext) touch(c *cursor, d dirty) {
	c.dirty |= d
	if !c.listed {
		c.listed = true
		t.cursors = append(t.cursors, c)
	}
}

func (t *applyContext) writeCursor(c *cursor) {
	d := c.dirty
	c.dirty, c.listed = 0, false
	if t.m.cursors[c.sub] != c {
		return // ended
	}
	if d&dirtyCursor != 0 {
		t.setProto(c.record(), keyCursor, c.sub)
	}
	if d&dirtyProgress != 0 {
		t.value = c.progress.append(t.value[:0])
		t.set(t.value, keyProgress, c.sub)
	}
	if d&dirtyGap != 0 {
		t.writeGap(c)
	}
	if d&dirtyStatus != 0 {
		t.writeStatus(c)
	}
	if d&dirtyLoss != 0 {
		t.writeLoss(c)
	}
	if d&dirtyRanges != 0 {
		t.writeSpans(keyRange, c.sub, c.rangesBefore, c.ranges)
	}
}

func (t *applyContext) writeStatus(c *cursor) {
	if c.status == (SubscriptionStatus{}) {
		t.delete(keyStatus, c.sub)
		return
	}
	r := c.status.proto()
	r.MinVersion = pb.BaseVersion
	t.setProto(r, keyStatus, c.sub)
}

func (t *applyContext) writeGap(c *cursor) {
	if len(c.gap) == 0 {
		t.delete(keyGap, c.sub)
		return
	}
	t.value = c.gap.append(t.value[:0])
	t.set(t.value, keyGap, c.sub)
}

// writeSpans writes what has changed.
func (t *applyContext) writeSpans(kind keyKind, owner uint64, before, after spans) {
	before.diff(after, func(from uint64) {
		t.delete(kind, owner, from)
	}, func(s *Settled) {
		t.value = (*spanRecord)(s).append(t.value[:0])
		t.set(t.value, kind, owner, s.From)
	})
}
