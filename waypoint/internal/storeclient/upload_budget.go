package storeclient

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// errTailClosed is the error for reading the tail of a large message after the delivery has ended.
var errTailClosed = errors.New("the delivery has ended")

// partBuffers recycles the buffers of upload parts.
var partBuffers = sync.Pool{New: func() any { return new([rpc.MaxPartBytes]byte) }}

// uploadBudget bounds the memory that this router uses to upload large messages to the shards. The tail of a large message (all
// but its first bytes) is uploaded in parts of up to 256 KiB, and the budget counts these parts. A node sets Config.UploadBytes
// to at most 4 MiB, which is 16 parts. An upload that cannot get a part stops reading its message, which blocks the publisher.
type uploadBudget struct {
	used        atomic.Int64
	total       int64
	wanted      atomic.Bool // an acquire has failed since the last onAvailable
	onAvailable func()      // must not block
}

// scarce reports whether at least half of the budget is used. Each upload may then hold only one part.
func (b *uploadBudget) scarce() bool { return b.used.Load() >= b.total/2 }

func (b *uploadBudget) acquire() bool {
	if b.used.Add(1) <= b.total {
		return true
	}
	b.wanted.Store(true)
	// Undo the Add by calling release, which also closes a race. If other uploads freed parts between the Add and the Store
	// above, they saw wanted unset and did not call onAvailable. This release then calls it.
	b.release()
	return false
}

func (b *uploadBudget) release() {
	if b.used.Add(-1) < b.total && b.wanted.Swap(false) {
		b.onAvailable()
	}
}
