// Package lastvalue keeps only the newest message for each key in the backlogs that have the limit last-value.
//
// Each such subscription has an index from each key to the key's newest message. The command that stores a message also
// supersedes the previous message with the same key, in one of two ways:
//
//   - If the previous message is free (see Config.IsFree), the command drops that message with model.CauseSuperseded.
//   - Otherwise a consumer may be processing the message, and the consumer's outcome must count. The command flags the message,
//     which is dropped if it returns to the backlog. The flag is replicated, because the successor may be acknowledged and
//     deleted before a new leader starts.
//
// For example, message 10 with key A is in flight, and message 11 with key B is waiting. A batch stores message 12 with key A,
// and message 13 with key B. The same command drops 11 and flags 10. If the consumer accepts 10, the acknowledgment counts as
// usual. If the consumer releases 10, the leader drops 10 instead of redelivering it. Either way, the consumer gets 12 and 13
// next.
//
// So before a message is sent, every older message with the same key is dropped or flagged, and an older value is never sent
// after a newer value. A free message is also flagged, instead of dropped, if a slow consumer would otherwise never reach the key
// (spare.go).
//
// The index is not replicated. The leader loads the index from the message records after a leader change, after a seek, or when
// the limit is turned on (load.go). Dispatch and evictions wait until loading is complete. An index in the state machine would
// need no loading, but would take memory on every replica, and Apply does not know which messages are in flight.
//
// The dispatch budget bounds the memory of the indexes. If an index has no memory for a message, the message is treated as having
// no key.
//
// All methods must be called on the leader's loop.
//
// # Terms
//
// The Terms of package leader define epoch, loop, tick, batch, seq, record, feed, settled and locked.
//
//   - key: a hash of the property that says which value a message carries (shard.StreamPublish.ValueKey).
//   - update, superseded: an update is a new message whose key is in the backlog already. The older message is then superseded,
//     or outdated.
//   - free: no consumer, transaction or disconnected router can hold the message (Config.IsFree).
//   - flagged: superseded, but still in the backlog, and marked as superseded in the state machine.
//   - spared: flagged although free, and still allowed to be sent, so that a slow consumer gets some value for the key.
//   - forecast: a prediction of the messages that a batch's updates will drop, which the limits need in advance (Forecast).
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

// Config configures the Table of one epoch. All fields are required.
type Config struct {
	Machine   *shard.Machine
	Epoch     *loop.Epoch
	Reader    *message.Reader
	Budget    *budget.Budget
	Log       *slog.Logger
	Unindexed prometheus.Counter // counts the messages that an index had no memory for

	// IsFree reports whether a message of a backlog is free: not dispatched, not locked by a transaction, and not possibly held
	// by a disconnected router.
	IsFree func(cur *shard.Cursor, seq uint64, priority shard.Priority) bool
	// OnLoaded is called when Table.IsLoading has become false for a subscription.
	OnLoaded func(cur *shard.Cursor)
}

// Table has the indexes of one shard.
type Table struct {
	cfg    Config
	bySub  map[uint64]*index
	byFeed map[uint64]map[uint64]*index // by feed and subscription
	loader loader

	withFlags map[*index]struct{} // the indexes that may have flagged messages
	flagsDue  bool                // The next batch looks for flagged messages that have returned to the backlog.

	// proposedHeads holds, by feed ID, the head that ingest has predicted for the feed once the batch is applied. Table.Applied
	// compares the prediction with the real head, and reloads the feed's indexes if the two differ.
	proposedHeads map[uint64]shard.Position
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

// Update adds, removes or reloads a subscription's index. Call Update when the subscription was created or deleted, or when its
// limits, position or feed have changed.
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

// Subscribers returns how many subscriptions of a feed have last-value.
func (t *Table) Subscribers(feed uint64) int { return len(t.byFeed[feed]) }

// IsSuperseded reports whether a message is flagged, and must be dropped instead of sent.
func (t *Table) IsSuperseded(sub, seq uint64) bool {
	x := t.bySub[sub]
	return x != nil && x.isFlagged(seq) && !x.maySend(x.flagged[seq])
}

// Append makes the batch drop or flag the messages that a feed's new messages supersede. The new messages are not stored yet, and
// have the positions that ingest has predicted. The callback enters reports whether the new message with the given seq joins the
// backlog of subscription sub. A message that does not join a backlog supersedes nothing there.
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

// supersede makes the batch drop the outdated messages that are free, and flag the other outdated messages. The drop is appended
// to ops, which is b.Cmd.Evict if the batch's own publishes supersede the messages, and otherwise b.Cmd.Drop.
func (t *Table) supersede(b *batch.Batch, x *index, outdated []entry, ops *[]shard.Drop) {
	if len(outdated) == 0 {
		return
	}
	free, flags := t.dropOrFlag(b, x, outdated)
	drops := mergeRanges(free)
	if len(drops) == 0 && len(flags) == 0 {
		return
	}
	// Setting Evicts pauses the subscription's dispatch until the command is applied. If dispatch instead skipped the outdated
	// messages now, and the command were then lost, those messages would stay in the backlog, and be delivered after later
	// messages (G3).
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

// dropOrFlag decides whether to drop or flag each outdated message, and updates x.flagged. It returns the messages to drop, and
// the seqs of the newly flagged messages.
func (t *Table) dropOrFlag(b *batch.Batch, x *index, outdated []entry) (drops []shard.Range, flags []uint64) {
	cur, _ := t.cfg.Machine.Cursor(x.sub)
	lastStored := t.cfg.Machine.LastSeq()
	hasConsumer := len(cur.Holders) > 0
	for _, m := range outdated {
		seq := m.From
		// A spared message (superseded, but kept for a slow consumer) stays only while a consumer is attached. Otherwise the
		// message is dropped, so that a consumer that comes back gets only the newest message of each key.
		staysForConsumer := x.maySend(m) && hasConsumer
		switch {
		case seq > lastStored:
			// The same batch stores the message, so no consumer can have received it.
			drops = append(drops, m.Range)
		case t.isGone(b, x, seq):
			// The message has left the backlog for good, so no flag is needed.
			delete(x.flagged, seq)
		case !staysForConsumer && t.cfg.IsFree(&cur, seq, m.priority):
			drops = append(drops, m.Range)
		case !x.isFlagged(seq):
			// The superseded message may be in flight, or was spared for a slow consumer, so we cannot drop it yet. Flag the
			// message, so that it is dropped if it returns to the backlog.
			x.flagged[seq] = m
			flags = append(flags, seq)
		}
	}
	return drops, flags
}

// mergeRanges sorts ranges in place, and returns a list in which adjacent ranges are joined.
func mergeRanges(ranges []shard.Range) (merged []shard.Range) {
	batch.SortRanges(ranges)
	for _, r := range ranges {
		merged = shard.AppendRange(merged, r)
	}
	return merged
}

// isGone reports whether a stored message has left the backlog, or is already dropped by the batch.
func (t *Table) isGone(b *batch.Batch, x *index, seq uint64) bool {
	return t.cfg.Machine.IsSettled(x.sub, seq) || b.Changes[x.sub].Drops(seq)
}

// Tick schedules a check of the flagged messages, and the retry of a failed read.
func (t *Table) Tick() {
	t.flagsDue = true
	t.loader.hasFailed = false
}

// Collect adds the drops that no publish causes. These are the superseded messages that are found while an index loads, and the
// flagged messages that have returned to the backlog. Dispatch also drops a returned flagged message, but only when a consumer
// has credit, which may never happen.
func (t *Table) Collect(b *batch.Batch) {
	if b.ChangesSubscriptions() {
		return // Wait for a later batch, because this batch may turn last-value off, and the messages must then stay.
	}
	t.collectPages(b)
	if t.flagsDue {
		t.flagsDue = false
		t.collectReturned(b)
	}
}

// collectReturned checks up to maxRecords flagged messages. Map iteration is random, so every message is checked eventually.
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
			x.flagged = map[uint64]entry{} // a new map, because a Go map does not shrink
			delete(t.withFlags, x)
			t.account(x)
		}
	}
}

// Applied adds indexes for the subscriptions that a batch has created, and updates the charges of the backlogs that the batch has
// changed.
func (t *Table) Applied(b *batch.Batch) {
	for i := range b.Cmd.CreateCursor {
		t.Update(b.Cmd.CreateCursor[i].Sub)
	}
	for id, head := range t.proposedHeads {
		feed, _ := t.cfg.Machine.Feed(id)
		for _, x := range slices.Collect(maps.Values(t.byFeed[id])) {
			t.account(x)
			if feed.Head != head {
				// The feed does not end where ingest predicted, so the state machine has refused one of the batch's publishes.
				// Table.Append has already put the predicted positions into the index, and those positions may now belong to
				// other messages. So reload the index.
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

// account prunes an index, updates its charge in the budget, and reports the messages that were not indexed for lack of memory.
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
