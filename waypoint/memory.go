package waypoint

import (
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// perShard returns one shard's part of a memory budget.
func (w *Waypoint) perShard(budget int64) int64 { return budget / int64(w.cfg.Shards) }

// unthrottledBytes returns how many bytes of publishes may wait at the shard leaders on this node before the leaders throttle the
// routers. Routers keep sending until they learn of the throttling, so part of Memory.Publishes is held in reserve. The reserve
// is half of the budget, but at least 48 MiB, so that three routers can each still send a transaction part (one shard's share of
// a transaction) of the maximum size, 16 MiB. For example, a budget of 85 MiB gives 85 - 48 = 37 MiB.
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

// dedupMessages returns the largest deduplication window, in messages of one producer, that fits into a shard's budget. One user
// may hold 9/10 of the budget, and a shard remembers up to 9/8 as many message IDs as the window has, so the window may take
// (9/10) / (9/8) = 8/10 of the budget.
func (w *Waypoint) dedupMessages() uint64 {
	return uint64(w.perShard(w.cfg.Memory.Deduplication) / shard.DedupBytes(1) * 8 / 10)
}

// dropExtents returns how many entries the drop logs of all shards may have together. A drop log records which messages a
// subscription has dropped, with one entry (extent) for each range of consecutive drops. The drop logs get a quarter of the
// budget Memory.Dispatch.
func (w *Waypoint) dropExtents() uint64 {
	return uint64(w.cfg.Memory.Dispatch / 4 / shard.DropExtentMemory)
}
