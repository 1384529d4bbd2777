package client

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// errGone ends a Rest of a delivery that is over.
var errGone = errors.New("agent: the delivery is over")

// partBuffers are those of uploads.
var partBuffers = sync.Pool{New: func() any { return new([rpc.MaxPartBytes]byte) }}

// partBudget bounds the memory of all uploads together, in parts. Those that get none wait, unread, and so do their publishers.
type partBudget struct {
	used   atomic.Int64
	total  int64
	wanted atomic.Bool // somebody was given none
	opened func()      // there is room again; it must not block
}

// scarce tells that an upload may have one part only.
func (b *partBudget) scarce() bool { return b.used.Load() >= b.total/2 }

func (b *partBudget) take() bool {
	if b.used.Add(1) <= b.total {
		return true
	}
	b.wanted.Store(true)
	b.give(1) // it may have been the last to be used, so that nobody else tells
	return false
}

func (b *partBudget) give(n int) {
	if n == 0 {
		return
	}
	if after := b.used.Add(-int64(n)); after < b.total && b.wanted.Swap(false) {
		b.opened()
	}
}
