package waypoint

import (
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// perShard returns one shard's part of a budget.
func (w *Waypoint) perShard(budget int64) int64 { return budget / int64(w.cfg.Shards) }

// unthrottledBytes returns how many bytes of publishes may wait at this node's leaders before they throttle publishers.
// The rest of the budget is for what routers send until they learn of that: at least a transaction from each of three.
func (w *Waypoint) unthrottledBytes() int64 {
	budget := w.cfg.Memory.Publishes
	return min(budget/2, budget-3*rpc.MaxTransactionPartBytes)
}

// streamBytes bounds the unacknowledged publishes from this node to one shard. Six such streams fit into a leader's
// memory, so in a small cluster publishers wait at their router before the leader has to throttle them.
func (w *Waypoint) streamBytes() int64 {
	return min(max(w.unthrottledBytes()/6, rpc.MaxInlineBytes), 16<<20)
}

// dedupMessages returns the largest deduplication window, in messages of one producer, that fits into the budget. A
// shard retains up to an eighth more than the window, and one user may hold nine tenths of the budget.
func (w *Waypoint) dedupMessages() uint64 {
	return uint64(w.perShard(w.cfg.Memory.Deduplication) / shard.DedupBytes(1) * 8 / 10)
}

// dropExtents returns how many runs the drop logs of all shards may have. They get a quarter of the memory for dispatch.
func (w *Waypoint) dropExtents() uint64 {
	return uint64(w.cfg.Memory.Dispatch / 4 / shard.DropExtentMemory)
}
