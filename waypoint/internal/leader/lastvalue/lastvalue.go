// Package lastvalue keeps only the newest message for each key in the backlogs that have the limit last-value.
//
// Each such subscription has an index from a key to its newest message. The command that stores a message supersedes the
// previous one with its key, in one of two ways:
//
//   - If that message is free, the command drops it with model.CauseSuperseded.
//   - Otherwise a consumer may be working on it, and its outcome must count. The command flags it, and it is dropped if
//     it returns. The flag is replicated, because the successor may be acknowledged and deleted before a new leader starts.
//
// So before a message is sent, every older one with its key is dropped or flagged, and is never sent after it.
// A free message is also flagged if a slow consumer would otherwise never reach its key (spare.go).
//
// The index is not replicated. It is loaded from the message records after a leader change, a seek, or when the limit is
// turned on (load.go). Dispatch and evictions wait for that. An index in the state machine would need no loading, but would
// take memory on every replica, and Apply does not know which messages are in flight.
//
// The dispatch budget bounds the indexes. A message that an index has no memory for is treated as having no key.
//
// All methods belong to the loop.
package lastvalue

import (
	"log/slog"
	"maps"
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/budget"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Config is what the table of one epoch needs. All fields are required.
type Config struct {
	Machine   *shard.Machine
	Epoch     *loop.Epoch
	Reader    *message.Reader
	Budget    *budget.Budget
	Log       *slog.Logger
	Unindexed prometheus.Counter // counts the messages that an index had no memory for

	// IsFree reports whether a message of a backlog is neither out, locked, nor possibly with an absent router.
	IsFree func(cur *shard.Cursor, seq uint64, priority shard.Priority) bool
	// OnLoaded is called when Table.IsLoading has become false for a subscription.
	OnLoaded func(cur *shard.Cursor)
}

// Table has the indexes of one shard.
type Table struct {
	cfg    Config
	bySub  map[uint64]*index
	byFeed map[uint64]map[uint64]*index // by topic and subscription
	loader loader

	withFlags map[*index]struct{} // may have flagged messages
	flagsDue  bool                // the next batch looks for flagged messages that have returned

	proposedHeads map[uint64]shard.Position // by topic, the head that its indexes expect after the batch
}

// New returns a table that loads the indexes of all subscriptions with last-value.
func New(cfg Config) *Table {
	t := &Table{
		cfg: cfg, bySub: map[uint64]*index{}, byFeed: map[uint64]map[uint64]*index{},
		withFlags: map[*index]struct{}{}, proposedHeads: map[uint64]shard.Position{},
	}
	for _, sub := range cfg.Machine.WithLastValue() {
		t.Update(sub)
	}
	return t
}

// Update follows a subscription that was created or deleted, or whose limits, position or topic have changed.
func (t *Table) Update(sub uint64) {
	cur, exists := t.cfg.Machine.Cursor(sub)
	needsIndex := exists && cur.Limits.LastValue == model.On
	if x := t.bySub[sub]; x != nil {
		if needsIndex && x.feed == cur.Feed && x.seeks == cur.Seeks {
			return
		}
		t.remove(x)
	}
	if needsIndex {
		t.add(&cur)
	}
}

func (t *Table) add(cur *shard.Cursor) {
	x := newIndex(cur)
	t.bySub[x.sub] = x
	if t.byFeed[x.feed] == nil {
		t.byFeed[x.feed] = map[uint64]*index{}
	}
	t.byFeed[x.feed][x.sub] = x
	t.account(x)
	if x.isLoading {
		t.loader.waiting.Push(&page{index: x, from: cur.Floor.Seq + 1, through: cur.End.Seq})
	}
}

func (t *Table) remove(x *index) {
	t.cfg.Budget.Release(&x.charge, x.payer)
	delete(t.bySub, x.sub)
	delete(t.withFlags, x)
	delete(t.byFeed[x.feed], x.sub)
	if len(t.byFeed[x.feed]) == 0 {
		delete(t.byFeed, x.feed)
	}
}

// End releases the memory of all indexes at the end of the epoch.
func (t *Table) End() {
	for _, x := range t.bySub {
		t.remove(x)
	}
}

// Subscribers returns how many subscriptions of a topic have last-value.
func (t *Table) Subscribers(feed uint64) int { return len(t.byFeed[feed]) }

// IsSuperseded reports whether a message is flagged, and must be dropped instead of sent.
func (t *Table) IsSuperseded(sub, seq uint64) bool {
	x := t.bySub[sub]
	return x != nil && x.isFlagged(seq) && !x.maySend(x.flagged[seq])
}

// Append adds to the batch what the projected messages of a topic supersede. enters reports
// whether one of them enters a subscription's backlog.
func (t *Table) Append(b *batch.Batch, feed uint64, messages []message.Message, enters func(sub, seq uint64) bool) {
	var keyed []*message.Message
	for i := range messages {
		if m := &messages[i]; m.ValueKey != (model.Digest{}) {
			keyed = append(keyed, m)
		}
	}
	if len(keyed) == 0 {
		return
	}
	last := &messages[len(messages)-1]
	t.proposedHeads[feed] = shard.Position{Seq: last.Seq, Totals: last.After}
	for _, sub := range slices.Sorted(maps.Keys(t.byFeed[feed])) {
		x := t.bySub[sub]
		cur, _ := t.cfg.Machine.Cursor(sub)
		var older []entry
		for _, m := range keyed {
			if enters(sub, m.Seq) {
				older = x.put(&cur, m.ValueKey, entry{Range: m.Range(), priority: m.Priority}, older)
			}
		}
		t.supersede(b, x, older, &b.Cmd.Evict)
	}
}

// supersede makes the batch get rid of messages whose keys have newer values. It drops those that are free, and flags the
// others. ops is the list of the command that takes the drop.
func (t *Table) supersede(b *batch.Batch, x *index, outdated []entry, ops *[]shard.Drop) {
	if len(outdated) == 0 {
		return
	}
	free, flags := t.dropOrFlag(b, x, outdated)
	drops := mergeRanges(free)
	if len(drops) == 0 && len(flags) == 0 {
		return
	}
	// Dispatch waits for the command. If that were lost, a message that was sent meanwhile would have overtaken these (G3).
	change := b.Change(x.sub)
	change.Evicts = true
	b.Size += batch.RangesBytes(len(drops) + len(flags))
	for _, r := range drops {
		change.Drop(r)
	}
	if len(drops) > 0 {
		*ops = append(*ops, shard.Drop{Sub: x.sub, Cause: model.CauseSuperseded, Ranges: drops})
	}
	if len(flags) > 0 {
		b.Cmd.FlagSuperseded = append(b.Cmd.FlagSuperseded, &shard.FlagSuperseded{Sub: x.sub, Seqs: flags})
		t.withFlags[x] = struct{}{}
	}
}

// dropOrFlag decides about each outdated message, and updates the index's flags. It returns the messages to drop, and the
// seqs of those that it has newly flagged.
func (t *Table) dropOrFlag(b *batch.Batch, x *index, outdated []entry) (drops []shard.Range, flags []uint64) {
	cur, _ := t.cfg.Machine.Cursor(x.sub)
	lastStored := t.cfg.Machine.LastSeq()
	hasConsumer := len(cur.Holders) > 0
	for _, m := range outdated {
		seq := m.From
		// A spared message stays only for a consumer that is attached. One that was away catches up with one message for each key.
		staysForConsumer := x.maySend(m) && hasConsumer
		switch {
		case seq > lastStored:
			// The same batch stores it, so no consumer can have it.
			drops = append(drops, m.Range)
		case t.isGone(b, x, seq):
			// Nothing is left to drop, and it cannot return.
			delete(x.flagged, seq)
		case !staysForConsumer && t.cfg.IsFree(&cur, seq, m.priority):
			drops = append(drops, m.Range)
		case !x.isFlagged(seq):
			// A consumer may be working on it, or is still to get it. It is dropped if it returns.
			x.flagged[seq] = m
			flags = append(flags, seq)
		}
	}
	return drops, flags
}

// mergeRanges sorts ranges in place, and returns a list in which adjacent ones are joined.
func mergeRanges(ranges []shard.Range) (merged []shard.Range) {
	batch.SortRanges(ranges)
	for _, r := range ranges {
		merged = shard.AppendRange(merged, r)
	}
	return merged
}

// isGone reports whether a stored message has left the backlog, or the batch drops it already.
func (t *Table) isGone(b *batch.Batch, x *index, seq uint64) bool {
	return t.cfg.Machine.IsSettled(x.sub, seq) || b.Changes[x.sub].Drops(seq)
}

// Tick schedules a check of the flagged messages, and the retry of a failed read.
func (t *Table) Tick() {
	t.flagsDue = true
	t.loader.hasFailed = false
}

// Collect adds the drops that no publish causes: of messages that loading finds, and of flagged ones that have returned.
// Dispatch would also drop the latter, but only when a consumer has credit.
func (t *Table) Collect(b *batch.Batch) {
	if b.ChangesSubscriptions() {
		return // it may turn last-value off
	}
	t.collectPages(b)
	if t.flagsDue {
		t.flagsDue = false
		t.collectReturned(b)
	}
}

// collectReturned checks up to maxRecords flagged messages. Maps have a random order, so each gets its turn.
func (t *Table) collectReturned(b *batch.Batch) {
	left := maxRecords
	for x := range t.withFlags {
		var sample []entry
		for _, m := range x.flagged {
			if len(sample) == left {
				break
			}
			sample = append(sample, m)
		}
		left -= len(sample)
		t.supersede(b, x, sample, &b.Cmd.Drop)
		if len(x.flagged) == 0 {
			x.flagged = map[uint64]entry{} // a map does not shrink
			delete(t.withFlags, x)
			t.account(x)
		}
	}
}

// Applied follows the subscriptions that a batch has created, and the backlogs that it has changed.
func (t *Table) Applied(b *batch.Batch) {
	for i := range b.Cmd.CreateCursor {
		t.Update(b.Cmd.CreateCursor[i].Sub)
	}
	for id, head := range t.proposedHeads {
		feed, _ := t.cfg.Machine.Feed(id)
		for _, x := range slices.Collect(maps.Values(t.byFeed[id])) {
			t.account(x)
			if feed.Head != head {
				// The state machine has refused a publish, so the index has positions that belong to other messages.
				t.remove(x)
				t.Update(x.sub)
			}
		}
	}
	clear(t.proposedHeads)
	for i, trim := range b.Cmd.Trim {
		if isNextFeed := i == 0 || b.Cmd.Trim[i-1].Feed != trim.Feed; isNextFeed {
			for _, x := range t.byFeed[trim.Feed] {
				t.account(x)
			}
		}
	}
	for sub := range b.Changes {
		if x := t.bySub[sub]; x != nil {
			t.account(x)
		}
	}
}

// account prunes an index, charges the budget for it, and reports the messages that it has had no memory for.
func (t *Table) account(x *index) {
	cur, _ := t.cfg.Machine.Cursor(x.sub)
	x.prune(t.cfg.Machine, cur.Backlog.Messages)
	feed, _ := t.cfg.Machine.Feed(x.feed)
	x.updateCharge(t.cfg.Budget, cur.Ranges, feed.Holes)
	if x.unindexed == 0 {
		return
	}
	t.cfg.Unindexed.Add(float64(x.unindexed))
	x.unindexed = 0
	if !x.hasWarned {
		x.hasWarned = true
		t.cfg.Log.Warn("last-value has no memory for more keys, so the backlog keeps older values too; raise memory",
			"subscription", cur.Name, "address", cur.Address, "keys", len(x.newest))
	}
}
