package waypoint

import (
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// perShard returns one shard's part of a memory budget.
func (w *Waypoint) perShard(budget int64) int64 { return budget / int64(w.cfg.Shards) }

// unthrottledBytes returns how many bytes of publishes may wait at this node's leaders before throttling starts. Routers keep
// sending until they learn of the throttling, so part of Memory.Publishes is held in reserve. The reserve is half of the budget,
// but at least one 16 MiB transaction part for each of three routers. For example, a budget of 85 MiB gives 85 - 48 = 37 MiB.
func (w *Waypoint) unthrottledBytes() int64 {
	budget := w.cfg.Memory.Publishes
	return min(budget/2, budget-3*rpc.MaxTransactionPartBytes)
}

// streamBytes returns the maximum bytes of unacknowledged publishes in a stream, which carries this node's publishes to one
// shard. Six streams fit into unthrottledBytes, so in a small cluster, publishers wait at their router before the leader has to
// throttle.
func (w *Waypoint) streamBytes() int64 {
	return min(max(w.unthrottledBytes()/6, rpc.MaxInlineBytes), 16<<20)
}

// dedupMessages returns the largest deduplication window, in messages of one producer, that fits into a shard's budget. A shard
// retains up to 9/8 of the window, and one user may hold 9/10 of the budget, so the window may take (9/10) / (9/8) = 8/10 of the
// budget.
func (w *Waypoint) dedupMessages() uint64 {
	return uint64(w.perShard(w.cfg.Memory.Deduplication) / shard.DedupBytes(1) * 8 / 10)
}

// dropExtents returns how many extents (entries for a range of consecutive drops) the drop logs of all shards may have together.
// The drop logs get a quarter of the budget Memory.Dispatch.
func (w *Waypoint) dropExtents() uint64 {
	return uint64(w.cfg.Memory.Dispatch / 4 / shard.DropExtentMemory)
}
