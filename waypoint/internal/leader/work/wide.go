package work

import (
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// WideRetryDelay is how long a publisher rests when another leader has its wide transaction in progress.
const WideRetryDelay = 200 * time.Millisecond

// WideSlots lets each publisher have one wide transaction in progress at the leaders of a node (G15). A transaction is wide
// if it has LongCommand.
//
// Such a command takes up to 50 MB on every replica. The bound on a transaction's work holds for one shard, so a user
// could otherwise multiply that by the number of shards. A bound for all users together would make them wait for each other.
type WideSlots struct {
	node *NodeSlots      // nil if there is no bound
	held []rpc.Publisher // by the batch
}

// NodeSlots holds the slots of all leaders of a node. It is safe for concurrent use, and the zero value is ready for use.
type NodeSlots struct {
	taken sync.Map // a set of rpc.Publisher
}

// NewWideSlots returns one leader's access to the slots of its node. If node is nil, there is no bound.
func NewWideSlots(node *NodeSlots) WideSlots { return WideSlots{node: node} }

// Take reports whether the batch may have a wide transaction of the publisher.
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

// Release must be called when the batch has been applied, or the epoch has ended.
func (w *WideSlots) Release() {
	for _, publisher := range w.held {
		w.node.taken.Delete(publisher)
	}
	w.held = queue.Emptied(w.held)
}
