package raftstore

// A leader syncs a command while its followers do, so that a commit takes the time of one sync instead of two.
//
// hashicorp/raft counts the leader's copy as soon as StoreLogs returns, and only then replicates. So StoreLogs returns
// before the write and the sync, and three rules keep the library's count true:
//
//  1. Only a leader that needs another voter for its quorum returns early. Any other replica's copy counts at once.
//  2. The transport holds back a follower's success until the leader has synced the same entries. The commit index
//     therefore never passes the leader's disk.
//  3. Every later write waits for the sync. That includes a new term, because a deposed leader acknowledges the entries
//     that it already has without storing them again.
//
// Waiting in Apply instead of rule 2 would be too late: followers, and the detection of rolled-back directories, would
// already have seen the commit index.

import (
	"math"
	"sync/atomic"
)

// Writes orders and times the writes of Raft's main goroutine. The latest may still be syncing in the background.
type Writes struct {
	op       *Operation
	mayDefer func() bool
	deferred atomic.Pointer[deferredSync] // the latest, or nil; all earlier ones are done
}

type deferredSync struct {
	first uint64 // the index of its first entry
	done  chan struct{}
}

// NewWrites returns the Writes of one Raft instance. op times them. mayDefer is called on Raft's main goroutine, and
// reports whether the replica is a leader that cannot commit without another voter.
func NewWrites(op *Operation, mayDefer func() bool) *Writes {
	return &Writes{op: op, mayDefer: mayDefer}
}

// AwaitSynced waits until the stored entries up to index are synced. It is safe for concurrent use.
func (w *Writes) AwaitSynced(index uint64) {
	if s := w.deferred.Load(); s != nil && s.first <= index {
		<-s.done
	}
}

// Wait waits until all stored entries are synced.
func (w *Writes) Wait() { w.AwaitSynced(math.MaxUint64) }

// begin starts a write, which end or endAfter must end.
func (w *Writes) begin() {
	w.Wait()
	w.op.Begin()
}

func (w *Writes) end() { w.op.End() }

// endAfter runs sync in the background, for the entries from index first on. The watchdog times it as part of the write.
func (w *Writes) endAfter(first uint64, sync func()) {
	s := &deferredSync{first: first, done: make(chan struct{})}
	w.deferred.Store(s)
	go func() {
		sync()
		w.end()
		close(s.done)
	}()
}
