package shard

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
)

// applyContext is the application of one command: where it writes, what it has changed in memory and must still write, and what
// it tells. Records are written once, at its end, however often a command changes them.
type applyContext struct {
	m      *Machine
	batch  batch
	result *Result

	lastBefore counters         // as it was
	cursors    []*cursor        // changed
	topics     []*topic         // changed
	streams    []*publishStream // changed
	stored     []storedMessage  // by seq
	targets    []target         // of the publish that is applied

	// memory that is used again
	key, upper, value []byte
	pieces, spare     []Range
	headerRecord      pb.ShardHeaderRecord
	streamRecord      pb.ShardStreamRecord
	deliveriesRecord  pb.ShardDeliveriesRecord
}

// maxFaults bounds what a Result lists: one is enough to know that something is wrong.
const maxFaults = 16

func (t *applyContext) begin(m *Machine, b batch, result *Result) {
	t.m, t.batch, t.result, t.lastBefore = m, b, result, m.last
}

func (t *applyContext) run(c *Command) {
	for i := range c.OpenStream {
		t.openStream(i, c.OpenStream[i])
	}
	for _, id := range c.DeleteStream {
		t.deleteStream(id)
	}
	for i := range c.CreateCursor {
		t.createCursor(i, &c.CreateCursor[i])
	}
	for _, sub := range c.Share {
		t.share(sub)
	}
	for _, sub := range c.DeleteCursor {
		t.deleteCursor(sub)
	}
	for i := range c.SetLimits {
		t.setLimits(&c.SetLimits[i])
	}
	for i := range c.Attach {
		t.attach(c.Attach[i])
	}
	for i := range c.Detach {
		t.detach(c.Detach[i])
	}
	for i := range c.JoinShared {
		t.joinShared(c.JoinShared[i])
	}
	for i := range c.LeaveShared {
		t.leaveShared(c.LeaveShared[i])
	}
	for i := range c.AckRefusals {
		t.ackRefusals(c.AckRefusals[i])
	}
	for i := range c.Ack {
		t.settle("Confirm", i, c.Ack[i].Sub, c.Ack[i].Ranges, 0)
	}
	for i := range c.FailDelivery {
		t.failDelivery(&c.FailDelivery[i])
	}
	for i := range c.Interrupt {
		t.interrupt(c.Interrupt[i])
	}
	for i := range c.Annotate {
		t.annotate(c.Annotate[i])
	}
	for i := range c.Rejected {
		t.settle("Rejected", i, c.Rejected[i].Sub, c.Rejected[i].Ranges, model.CauseRejected)
	}
	for i := range c.Drop {
		t.drop("GiveUp", i, &c.Drop[i])
	}
	for i := range c.AckGap {
		t.ackGap(c.AckGap[i])
	}
	for i, sub := range c.ResumeCursor {
		t.resumeCursor(i, sub)
	}
	for i := range c.RaiseHighWaterMark {
		t.raiseHighWaterMark(c.RaiseHighWaterMark[i].Sub, c.RaiseHighWaterMark[i].HighWaterMark)
	}
	for i := range c.Trim {
		t.trim(i, &c.Trim[i])
	}
	for i := range c.AbortUpload {
		t.abortUpload(&c.AbortUpload[i])
	}
	for _, number := range c.DeleteDedupPage {
		t.deletePage(t.m.pages[number])
	}
	if len(c.Publish) > 0 {
		t.result.Publish = make([]PublishResult, len(c.Publish))
	}
	for i := range c.Publish {
		t.result.Publish[i] = t.publish(&c.Publish[i])
	}
	for i := range c.Evict {
		t.evict(i, &c.Evict[i])
	}
	for i := range c.SuspendCursor {
		t.suspendCursor(i, &c.SuspendCursor[i])
	}
	for i := range c.Part {
		t.appendPart(&c.Part[i])
	}
	for i := range c.SetStatus {
		t.setStatus(&c.SetStatus[i])
	}
	for i := range c.Rename {
		t.rename(c.Rename[i])
	}
}

// end writes what was changed.
func (t *applyContext) end() {
	for i, c := range t.cursors {
		t.writeCursor(c)
		t.cursors[i] = nil
	}
	for i, topic := range t.topics {
		t.writeTopic(topic)
		t.topics[i] = nil
	}
	for i, l := range t.streams {
		t.writeStream(l)
		t.streams[i] = nil
	}
	clear(t.stored)
	clear(t.targets)
	t.cursors, t.topics, t.streams, t.stored = t.cursors[:0], t.topics[:0], t.streams[:0], t.stored[:0]
	if last := t.m.last; last != t.lastBefore {
		r := &t.headerRecord
		r.MinVersion, r.Time = pb.BaseVersion, t.m.time
		r.LastSeq, r.LastTopic, r.LastStream = last.seq, last.topic, last.stream
		t.setProto(r, keyHeader)
	}
	t.batch, t.result = nil, nil
}

func (t *applyContext) set(value []byte, kind keyKind, numbers ...uint64) {
	t.key = appendKey(t.key[:0], kind, numbers...)
	t.batch.Set(t.key, value)
}

func (t *applyContext) setProto(record pb.Versioned, kind keyKind, numbers ...uint64) {
	t.value = appendProto(t.value[:0], record)
	t.set(t.value, kind, numbers...)
}

func (t *applyContext) delete(kind keyKind, numbers ...uint64) {
	t.key = appendKey(t.key[:0], kind, numbers...)
	t.batch.Delete(t.key)
}

// deleteAll deletes all keys that begin with kind and first.
func (t *applyContext) deleteAll(kind keyKind, first uint64) {
	t.key = appendKey(t.key[:0], kind, first)
	t.upper = appendKeyAfter(t.upper[:0], kind, first)
	t.batch.DeleteRange(t.key, t.upper)
}

func (t *applyContext) fault(part string, item int, sub uint64, reason string) {
	if len(t.result.Faults) == 0 {
		t.m.config.Logger.Error("part of a command left out", "index", t.result.Index, "part", part, "item", item,
			"subscription", sub, "reason", reason)
	}
	if len(t.result.Faults) < maxFaults {
		t.result.Faults = append(t.result.Faults, Fault{Op: part, Item: item, Sub: sub, Reason: reason})
	}
}
