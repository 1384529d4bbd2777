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

// uploadBudget bounds the memory of all uploads, counted in parts. A node sets Config.UploadBytes to 2 MiB, which is 8 parts. If
// an upload cannot get a part, its tail is not read, which blocks the publisher.
type uploadBudget struct {
	used        atomic.Int64
	total       int64
	wanted      atomic.Bool // an acquire has failed since the last onAvailable
	onAvailable func()      // must not block
}

// scarce reports whether half of the budget is used, which limits each upload to one part.
func (b *uploadBudget) scarce() bool { return b.used.Load() >= b.total/2 }

func (b *uploadBudget) acquire() bool {
	if b.used.Add(1) <= b.total {
		return true
	}
	b.wanted.Store(true)
	// Undo the Add through release. If other parts were freed just before wanted was set, this call makes up for the missed
	// onAvailable.
	b.release()
	return false
}

func (b *uploadBudget) release() {
	if b.used.Add(-1) < b.total && b.wanted.Swap(false) {
		b.onAvailable()
	}
}
