package raftstore

// A leader syncs a command in parallel with its followers, so that a commit takes the time of one sync instead of two. With syncs
// of 2 ms, a commit waits about 2 ms for the disks instead of 4 ms.
//
// hashicorp/raft counts the leader's copy towards the quorum as soon as StoreLogs returns, and only then replicates. So StoreLogs
// returns before the write and the sync, and three rules keep that safe:
//
//  1. StoreLogs returns early only on a leader that needs another voter for its quorum. Any other replica syncs first, because
//     its copy counts at once.
//  2. The transport delays a follower's successful response until the leader has synced the same entries. The commit index
//     therefore never passes the leader's last synced entry.
//  3. Every later write waits for the sync. That includes the write of a new term, which a deposed leader makes before it follows
//     the new leader. As a follower, it acknowledges entries that are already in its log without storing them again, so those
//     entries must be synced by then.
//
// Replacing rule 2 with a wait in the state machine's Apply would not work, because the peers would already have seen the commit
// index. Followers could apply an entry that no quorum has on disk. And if the leader crashed before the sync, its log would end
// below that index, so the peers would conclude that its data directory had been reverted to an older copy (see
// membership/rollback.go).

import (
	"math"
	"sync/atomic"
)

// Writes orders and times the writes of Raft's main goroutine. The latest write may still be syncing in the background.
type Writes struct {
	op       *Operation
	mayDefer func() bool
	deferred atomic.Pointer[deferredSync] // the latest deferred sync, or nil; all earlier syncs are done
}

type deferredSync struct {
	first uint64 // the index of the first entry being synced
	done  chan struct{}
}

// NewWrites returns the Writes of one Raft instance. op times the writes. mayDefer is called on Raft's main goroutine, and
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

// begin waits for any deferred sync, and starts a write. The caller must then call end or endAfter.
func (w *Writes) begin() {
	w.Wait()
	w.op.Begin()
}

func (w *Writes) end() { w.op.End() }

// endAfter runs sync in the background, and then ends the write, so that w.op times the sync as part of the write. first is the
// index of the first entry being synced.
func (w *Writes) endAfter(first uint64, sync func()) {
	s := &deferredSync{first: first, done: make(chan struct{})}
	w.deferred.Store(s)
	go func() {
		sync()
		w.end()
		close(s.done)
	}()
}
