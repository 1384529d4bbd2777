// Package work estimates the cost of publishes, and keeps a costly publisher from delaying the others (G15).
//
// Bytes bound the cost of a message that has one view. Everything beyond that is counted as work: an estimate of processor
// time, made from counts while the message is matched. A command's memory is in proportion to it. There are four bounds:
//
//  1. Meta bounds the views and selectors of an address, and so the work of one message. A transaction cannot be split, so
//     it is refused above MaxTransaction.
//  2. A batch takes no more publishes once it has MaxBatch.
//  3. Sessions are served round-robin. One that exceeds its quantum is passed over until the others have caught up.
//  4. Within a session, each publisher may do maxTurn per round. A round consists of the items that were queued when it
//     began. A stream cannot be reordered, so the leader defers the publisher's further items: it refuses them unexamined,
//     until one has rpc.PublishItem.Resumes. The router sends them again behind the items of others (storeclient/deferred.go).
//
// So an item waits for at most two turns of each other publisher in its stream. Rests spaces out the commands
// that exceed MaxBatch nevertheless.
//
// Skipping the selectors of a costly message was rejected. If it is stored as though it matched, it evicts messages that do.
package work

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

const (
	MaxTransaction = 450 * time.Millisecond
	MaxBatch       = 40 * time.Millisecond
	maxTurn        = 50 * time.Millisecond
	quantum        = 2 * time.Millisecond
)

const (
	Record      = 4 * time.Microsecond  // writing a record: a message or its key in a view, a drop, or a settlement
	ViewLookup  = 300 * time.Nanosecond // finding one view of an address
	Segment     = 40 * time.Nanosecond  // comparing a segment of an address with one of a pattern
	Recipient   = 40 * time.Nanosecond  // checking whether a subscription gets a message that others drop
	KeyCopy     = 200 * time.Nanosecond // saving a deduplication key of the batch, for the rollback of a transaction
	listByte    = 4 * time.Nanosecond   // scanning or hashing a byte of a view's address list
	addressByte = 16 * time.Nanosecond  // matching and storing a byte of a long address, in one view

	shortAddress = 64 // bytes that the other estimates include
)

// Times returns the work of n steps.
func Times(n int, work time.Duration) time.Duration { return time.Duration(n) * work }

// List returns the additional work of one pass over a view's address, if that is a list.
func List(address string) time.Duration {
	if !model.IsList(address) {
		return 0
	}
	return Times(len(address), listByte)
}

// Address returns the additional work of a long address in one view.
func Address(address string) time.Duration {
	return Times(max(len(address)-shortAddress, 0), addressByte)
}

// Turns shares a session's part of the shard among its publishers. The zero value is ready for use.
type Turns struct {
	roundEnd uint64                          // the number of the round's last item
	work     map[rpc.Publisher]time.Duration // in this round
	deferred map[rpc.Publisher]bool
	debt     time.Duration // the session's work that no quantum has covered yet
}

// StartQuantum begins a visit to the session, which pays off one quantum of its work.
func (t *Turns) StartQuantum() { t.debt = max(t.debt-quantum, 0) }

// HasQuantum reports whether the visit may continue. A session that owes a whole quantum is passed over.
func (t *Turns) HasQuantum() bool { return t.debt < quantum }

// Defers reports whether the stream's next item has to wait for a later turn. lastQueued is the number of its last one.
func (t *Turns) Defers(item *rpc.PublishItem, lastQueued uint64, inCooldown bool) bool {
	if item.StreamSeq > t.roundEnd {
		// A new round begins, in which every publisher has a new turn.
		t.roundEnd = lastQueued
		clear(t.work)
	}
	if len(t.work)+len(t.deferred) == 0 && !inCooldown {
		// This is the usual case, in which no publisher has done any work beyond storing its messages.
		return false
	}
	publisher := item.Publisher()
	if item.Resumes {
		// The router has gone back to the first deferred item, so taking this one reorders nothing.
		delete(t.deferred, publisher)
	}
	if item.Canceled {
		return false // it costs nothing, and the router would not send it again
	}
	if t.work[publisher] >= maxTurn || inCooldown {
		t.StartDeferring(publisher)
	}
	return t.deferred[publisher]
}

// StartDeferring defers a publisher's items until one has rpc.PublishItem.Resumes.
func (t *Turns) StartDeferring(publisher rpc.Publisher) {
	if t.deferred == nil {
		t.deferred = map[rpc.Publisher]bool{}
	}
	t.deferred[publisher] = true
}

// IsDeferring reports whether a publisher's items are being deferred.
func (t *Turns) IsDeferring(publisher rpc.Publisher) bool { return t.deferred[publisher] }

// Charge records work that an item has caused.
func (t *Turns) Charge(item *rpc.PublishItem, work time.Duration) {
	if work == 0 {
		return
	}
	if t.work == nil {
		t.work = map[rpc.Publisher]time.Duration{}
	}
	t.work[item.Publisher()] += work
	t.debt += work
}

// DeferredRefusal asks the router to send an item again after the publisher's rest, which may be 0.
func DeferredRefusal(cooldown time.Duration) *pb.Refusal {
	roundedUp := cooldown + time.Millisecond - 1
	return &pb.Refusal{Reason: uint32(model.ReasonDeferred), RetryAfterMs: uint32(roundedUp.Milliseconds())}
}
