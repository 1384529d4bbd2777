package waypoint

import (
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// memoryBudget is the division of Config.Memory among the waypoint's buffers, in bytes.
type memoryBudget struct {
	publishes       int64 // publishes waiting at all leaders of this node; see leader.Memory
	publishStream   int64 // unacknowledged publishes from this node to one shard
	uploads         int64 // unacknowledged upload parts from this node
	buffered        int64 // deliveries that the router's consumers have not read yet
	bufferedPerLink int64 // the part of buffered that one link may use
	window          int64 // deliveries in transit from one shard
	payloadCache    int64 // recent deliveries from one shard, whose payloads other subscriptions may share
	dedup           int64 // one shard's deduplication keys
	cache           int64 // one shard leader's cache of recent messages
	readAhead       int64 // messages that one shard leader has read ahead from disk

	// dispatch comes on top of Config.Memory, because only unusual backlogs need much of it.
	dispatch *leader.DispatchBudget
	// sources is leader.Config.SourceBytes. It comes on top too, because only a hub with held addresses needs much of it.
	sources int64
}

// divideMemory computes the budget. A node may come to lead every shard, so per-shard budgets are fractions of a total.
// They are capped at the size beyond which they no longer help.
func divideMemory(memory int64, shards uint32) memoryBudget {
	eighth := memory / 8
	perShard := eighth / int64(shards)
	b := memoryBudget{
		publishes:    3*eighth - eighth/2,
		buffered:     2 * eighth,
		dedup:        perShard / 2,
		window:       min(perShard, 8<<20),
		payloadCache: min(perShard/2, rpc.MaxPayloadCacheBytes),
		cache:        min(perShard, 16<<20),
		readAhead:    min(perShard, 16<<20),
		dispatch:     leader.NewDispatchBudget(4 * eighth),
		sources:      min(2*perShard, 32<<20), // one command may have to delete all of it
	}
	b.uploads = min(max(eighth/2, 1<<20), 2<<20)
	b.buffered -= b.uploads + b.payloadCache*int64(shards)
	b.bufferedPerLink = min(b.buffered/8, 4<<20)
	// A user whose credit is withdrawn may still get a window and one message from each shard. That must leave room for
	// the others.
	inTransit := int64(shards) * (b.window + rpc.MaxInlineBytes)
	b.buffered = max(b.buffered, min(inTransit*3/2, 4*eighth))
	// The publish streams of all routers in a small cluster fit into a leader's budget, so publishers lose credit at
	// their router before the leader has to refuse them.
	b.publishStream = min(max(b.publishes/12, rpc.MaxInlineBytes), 16<<20)
	return b
}

// dedupMessages returns the largest deduplication window, in messages of one producer, that fits into the budget. A
// shard retains up to an eighth more than the window, and one user may hold nine tenths of the budget.
func (b *memoryBudget) dedupMessages() uint64 { return uint64(b.dedup / shard.DedupBytes(1) * 8 / 10) }

// dropRuns returns how many runs the drop logs of all shards may have. They get a quarter of the memory for dispatch.
func (b *memoryBudget) dropRuns() uint64 {
	return uint64(b.dispatch.Usage().Limit / 4 / shard.DropRunMemory)
}
