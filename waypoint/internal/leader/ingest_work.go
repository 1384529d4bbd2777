package leader

import (
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// The work of publishes (G15).
//
// Bytes bound the cost of a message that has one view. Everything beyond that is counted as work: an estimate of processor
// time, made from counts while the message is matched. A command's memory is in proportion to it. There are four bounds:
//
//  1. Meta bounds the views and selectors of an address, and so the work of one message. A transaction cannot be split, so
//     it is refused above maxTransactionWork.
//  2. A batch takes no more publishes once it has maxBatchWork.
//  3. Sessions are served round-robin. One that exceeds its quantum is passed over until the others have caught up.
//  4. Within a session, each publisher may do maxTurnWork per round. A round consists of the items that were queued when it
//     began. A stream cannot be reordered, so the leader defers the publisher's further items: it refuses them unexamined,
//     until one has rpc.PublishItem.Resumes. The router sends them again behind the items of others (client/deferred.go).
//
// So an item waits for at most two turns of each other publisher in its stream. ingest_rest.go spaces out the commands
// that exceed maxBatchWork nevertheless.
//
// Skipping the selectors of a costly message was rejected. If it is stored as though it matched, it evicts messages that do.
const (
	maxTransactionWork = 450 * time.Millisecond
	maxBatchWork       = 40 * time.Millisecond
	maxTurnWork        = 50 * time.Millisecond
	senderQuantumWork  = 2 * time.Millisecond
)

const (
	recordWork      = 4 * time.Microsecond  // writing a record: a message or its key in a view, a drop, or a settlement
	viewLookupWork  = 300 * time.Nanosecond // finding one view of an address
	segmentWork     = 40 * time.Nanosecond  // comparing a segment of an address with one of a pattern
	keyCopyWork     = 200 * time.Nanosecond // saving a deduplication key of the batch, for the rollback of a transaction
	addressByteWork = 16 * time.Nanosecond  // matching and storing a byte of a long address, in one view

	shortAddress = 64 // bytes that the other estimates include
)

func times(n int, work time.Duration) time.Duration { return time.Duration(n) * work }

func addressWork(address string) time.Duration {
	return times(max(len(address)-shortAddress, 0), addressByteWork)
}

// turns shares a session's part of the shard among its publishers. The zero value is ready for use.
type turns struct {
	roundEnd uint64                          // the number of the round's last item
	work     map[rpc.Publisher]time.Duration // in this round
	deferred map[rpc.Publisher]bool
	debt     time.Duration // the session's work that no quantum has covered yet
}

// startQuantum begins a visit to the session, which pays off one quantum of its work.
func (t *turns) startQuantum() { t.debt = max(t.debt-senderQuantumWork, 0) }

// hasQuantum reports whether the visit may continue. A session that owes a whole quantum is passed over.
func (t *turns) hasQuantum() bool { return t.debt < senderQuantumWork }

// defers reports whether the stream's next item has to wait for a later turn. lastQueued is the number of its last one.
func (t *turns) defers(item *rpc.PublishItem, lastQueued uint64, resting bool) bool {
	if item.StreamSeq > t.roundEnd {
		// A new round begins, in which every publisher has a new turn.
		t.roundEnd = lastQueued
		clear(t.work)
	}
	if len(t.work)+len(t.deferred) == 0 && !resting {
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
	if t.work[publisher] >= maxTurnWork || resting {
		t.startDeferring(publisher)
	}
	return t.deferred[publisher]
}

// startDeferring defers a publisher's items until one has rpc.PublishItem.Resumes.
func (t *turns) startDeferring(publisher rpc.Publisher) {
	if t.deferred == nil {
		t.deferred = map[rpc.Publisher]bool{}
	}
	t.deferred[publisher] = true
}

// isDeferring reports whether a publisher's items are being deferred.
func (t *turns) isDeferring(publisher rpc.Publisher) bool { return t.deferred[publisher] }

// charge records work that an item has caused.
func (t *turns) charge(item *rpc.PublishItem, work time.Duration) {
	if work == 0 {
		return
	}
	if t.work == nil {
		t.work = map[rpc.Publisher]time.Duration{}
	}
	t.work[item.Publisher()] += work
	t.debt += work
}

// deferredRefusal asks the router to send an item again after the publisher's rest, which may be 0.
func deferredRefusal(rest time.Duration) *pb.Refusal {
	roundedUp := rest + time.Millisecond - 1
	return &pb.Refusal{Reason: uint32(model.ReasonDeferred), RetryAfterMs: uint32(roundedUp.Milliseconds())}
}
