package leader

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	// maxTrims bounds the ranges that one batch deletes.
	maxTrims = 64
	// trimDelay is how long less than Config.TrimBytes must stay unchanged before it is trimmed.
	trimDelay = 2 * time.Second
	// interiorInterval bounds how often a busy topic's cursors are searched for unneeded ranges behind its oldest message.
	interiorInterval = 5 * time.Second
)

// trimmer deletes messages that no subscription needs. It trims the front of a topic once Config.TrimBytes have
// accumulated there or the amount has stopped growing. It also trims the interior of a topic that stores more than twice
// what its cursors need, so that one old message does not pin the disk. It deletes nothing after the start of a
// topic's history, so that a cursor can seek back to there.
//
// A topic with a disk limit is trimmed completely at every tick. Its backlog has stopped growing, but the messages that
// it drops or skips would still fill the disk.
type trimmer struct {
	*env
	diskLimits *diskLimits

	watched map[uint64]*trimState // by topic; those that may have something to delete
	queued  []shard.Trim
}

type trimState struct {
	frontBytes   uint64    // trimmable at the front, as of the last tick
	changed      time.Time // when frontBytes last changed
	lastInterior time.Time
	trimming     bool // a trim is queued or in flight

	// While the history keeps messages that no cursor needs: its floor at the last check, and the time of the next one.
	historyFloor uint64
	notBefore    time.Time
}

func newTrimmer(e *env, diskLimits *diskLimits) *trimmer {
	t := &trimmer{env: e, diskLimits: diskLimits, watched: map[uint64]*trimState{}}
	for _, topic := range e.machine.Topics() {
		t.watch(topic.ID)
	}
	return t
}

// watch records that some messages of a topic may have become unneeded.
func (t *trimmer) watch(topic uint64) {
	if t.watched[topic] == nil {
		t.watched[topic] = &trimState{changed: t.epoch.Now(), lastInterior: t.epoch.Now()}
	}
}

// tick queues the trims that are due.
func (t *trimmer) tick() {
	now := t.epoch.Now()
	for id, state := range t.watched {
		if len(t.queued) >= maxTrims {
			return
		}
		if now.Before(state.notBefore) {
			continue
		}
		if topic, ok := t.machine.Topic(id); !ok || !state.trimming && t.check(&topic, state) {
			delete(t.watched, id)
		}
	}
}

// check queues a topic's trims. It returns true if there is nothing to delete until more is settled.
func (t *trimmer) check(topic *shard.Topic, state *trimState) (done bool) {
	now := t.epoch.Now()
	queue := func(x shard.Range) {
		state.trimming = true
		t.queued = append(t.queued, shard.Trim{Topic: topic.ID, Range: x})
	}
	front, hasFront := t.machine.TrimmableFront(topic.ID)
	history, retained := t.machine.History(topic.View)
	urgent := t.diskLimits.affects(topic.ID) || (retained && t.diskLimits.affects(history.Source))
	if hasFront && retained && history.Floor < front.Through {
		// No event reports that the history has moved on, so the topic stays watched.
		if history.Floor > max(topic.Trimmed.Seq, state.historyFloor) {
			queue(front) // collect shortens it
		}
		state.historyFloor = history.Floor
		if !urgent {
			state.notBefore = now.Add(trimDelay)
		}
		return false
	}
	if size := front.Totals().Bytes; size != state.frontBytes {
		state.frontBytes, state.changed = size, now
	}
	idle := now.Sub(state.changed) >= trimDelay
	if hasFront && (idle || state.frontBytes >= uint64(t.cfg.TrimBytes)) {
		queue(front)
		return false
	}
	if !urgent && !idle && now.Sub(state.lastInterior) < interiorInterval {
		return false
	}
	state.lastInterior = now
	if urgent || t.mostlyUnneeded(topic) {
		// The largest ranges go first. Thousands of single unacknowledged messages leave as many tiny ranges, which must
		// not delay a large one behind them.
		ranges := t.machine.Trimmable(topic.ID)
		if retained {
			ranges = slices.DeleteFunc(ranges, func(x shard.Range) bool { return x.Through > history.Floor })
		}
		slices.SortStableFunc(ranges, func(a, b shard.Range) int { return cmp.Compare(b.Totals().Bytes, a.Totals().Bytes) })
		for _, x := range ranges[:min(len(ranges), maxTrims-len(t.queued))] {
			queue(x)
		}
	}
	if retained && idle && topic.Stored.Messages > 0 && topic.ID != history.Source {
		state.notBefore = now.Add(interiorInterval)
		return false
	}
	return idle && !state.trimming
}

// mostlyUnneeded reports whether a topic stores more than twice the bytes of its backlogs.
func (t *trimmer) mostlyUnneeded(topic *shard.Topic) bool {
	needed := uint64(0)
	for _, sub := range t.machine.Subscribers(topic.ID) {
		backlog, _ := t.machine.Backlog(sub)
		if needed += backlog.Bytes; 2*needed >= topic.Stored.Bytes {
			return false
		}
	}
	return topic.Stored.Bytes > 0
}

func (t *trimmer) collect(b *batch) {
	for _, op := range t.queued {
		if t.spareHistory(&op) {
			b.cmd.Trim = append(b.cmd.Trim, op)
		} else if state := t.watched[op.Topic]; state != nil {
			state.trimming = false
		}
	}
	t.queued = emptied(t.queued)
}

// spareHistory shortens a trim so that it ends where the topic's history starts, and reports whether anything is left.
func (t *trimmer) spareHistory(op *shard.Trim) bool {
	topic, _ := t.machine.Topic(op.Topic)
	history, retained := t.machine.History(topic.View)
	if !retained || op.Range.Through <= history.Floor {
		return true
	}
	if op.Range.From > history.Floor || topic.Trimmed.Seq > history.Floor {
		return false
	}
	end, err := t.machine.PositionAt(op.Topic, history.Floor)
	if end.Seq < op.Range.Through {
		op.Range.Through, op.Range.After = end.Seq, end.Totals
	}
	return err == nil && op.Range.After.Messages > op.Range.Before.Messages
}

func (t *trimmer) applied(b *batch, res *shard.Result) {
	if len(b.cmd.Trim) == 0 {
		return
	}
	t.metrics.trimmed.Add(float64(res.Trimmed.Bytes))
	for _, op := range b.cmd.Trim {
		if state := t.watched[op.Topic]; state != nil {
			state.trimming, state.changed = false, t.epoch.Now()
		}
	}
}
