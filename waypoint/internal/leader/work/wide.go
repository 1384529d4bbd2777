package work

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// WideRetryDelay is how long a publisher must wait to retry a wide transaction after WideSlots.Take has failed.
const WideRetryDelay = 200 * time.Millisecond

// WideSlots keeps one publisher (a user, or a client without a login) from exhausting a node's memory with very large
// transactions (guarantee G15, isolation). A transaction is wide if its estimated processor time is at least LongCommand.
//
// A node can lead several shards. Each publisher has one slot per node, and a shard's leader must hold that slot while its batch
// (the command that it builds and commits) contains a wide transaction of the publisher.
//
// A wide transaction takes up to 50 MB of memory on every replica. The limit on a transaction's work (MaxTransaction) applies to
// each shard separately, so without WideSlots a user could multiply that memory by the number of shards: 400 MB with 8 shards.
// Each publisher has its own slot, because a single slot for all users would make users wait for each other.
type WideSlots struct {
	node *NodeSlots      // nil if there is no bound
	held []rpc.Publisher // the publishers whose slots the current batch holds
}

// NodeSlots holds the slots of all leaders of a node. It is safe for concurrent use, and the zero value is ready for use.
type NodeSlots struct {
	taken sync.Map // a set of rpc.Publisher
}

// NewWideSlots returns one leader's access to the slots of its node. If node is nil, there is no bound.
func NewWideSlots(node *NodeSlots) WideSlots { return WideSlots{node: node} }

// Take acquires the publisher's slot for the current batch. It returns false if another leader holds the slot.
func (w *WideSlots) Take(publisher rpc.Publisher) bool {
	if w.node == nil || slices.Contains(w.held, publisher) {
		return true
	}
	if _, taken := w.node.taken.LoadOrStore(publisher, nil); taken {
		return false
	}
	w.held = append(w.held, publisher)
	return true
}

// Release frees the slots that the batch holds. It must be called when the batch has been applied, or when the leader's epoch
// (its period of leadership) has ended.
func (w *WideSlots) Release() {
	for _, publisher := range w.held {
		w.node.taken.Delete(publisher)
	}
	w.held = queue.Emptied(w.held)
}
