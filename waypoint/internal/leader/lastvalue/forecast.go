package lastvalue

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Forecast predicts how much room a batch of publishes frees in the backlog of a last-value subscription. In such a backlog,
// Table.Append drops the older message when a new message has the same key. Package ingest needs the prediction, because it
// checks whether a publish fits the backlog's limits before Append runs. A Forecast only reads the subscription's index of keys.
// A nil Forecast predicts no drops.
type Forecast struct {
	table *Table
	index *index
	batch *batch.Batch
	cur   *shard.Cursor
	added map[model.Digest]shard.Totals // the size of the batch's last message with each key
}

// Forecast starts a forecast for the publishes of a batch. It returns nil if the subscription does not have last-value.
func (t *Table) Forecast(b *batch.Batch, cur *shard.Cursor) *Forecast {
	x := t.bySub[cur.Sub]
	if x == nil {
		return nil
	}
	return &Forecast{table: t, index: x, batch: b, cur: cur, added: map[model.Digest]shard.Totals{}}
}

func (f *Forecast) appliesTo(key model.Digest) bool {
	return f != nil && key != model.Digest{} && f.index.hasMemoryFor(key)
}

// Frees returns the size of the message that a new message with key would drop, or zero.
func (f *Forecast) Frees(key model.Digest) shard.Totals {
	if !f.appliesTo(key) {
		return shard.Totals{}
	}
	if size, ok := f.added[key]; ok {
		return size
	}
	m, isKnown := f.index.newest[key]
	if !isKnown || f.table.isGone(f.batch, f.index, m.From) || !f.table.cfg.IsFree(f.cur, m.From, m.priority) {
		return shard.Totals{}
	}
	if f.index.mustSpare(f.cur, m) {
		return shard.Totals{}
	}
	return m.Totals()
}

// Add records that the backlog gets a new message, and returns the size of the message that is dropped as a result, or zero.
func (f *Forecast) Add(key model.Digest, size shard.Totals) (freed shard.Totals) {
	if f.appliesTo(key) {
		freed = f.Frees(key)
		f.added[key] = size
	}
	return freed
}
