// Package work estimates the cost of publishes, and keeps a costly publisher from delaying the others (G15).
//
// A shard's leader matches each message against the views of the subscriptions (a view is an address and a selector), and stores
// the message in every view that matches. With a single view, limits on bytes are enough to bound the cost. With many views, even
// a small message can be costly. That further cost is counted as work: an estimate of processor time, computed by counting the
// steps of matching and storing the message. The memory that a Raft command needs is proportional to its work.
//
// Each router has a session with the leader, in which it sends a numbered stream of items (publishes and transactions) from many
// publishers. There are four bounds:
//  1. The meta group bounds the views and selectors of an address, and therefore the work of one message. A transaction cannot be
//     split, so it is refused if its work exceeds MaxTransaction.
//  2. A batch (the Raft command being built) takes no more publishes once its work has reached MaxBatch.
//  3. Sessions are served round-robin, with one quantum of work per visit. A session that exceeds its quantum is skipped until
//     the other sessions have caught up.
//  4. Within a session, each publisher may cause maxTurn of work (one turn) per round. A round consists of the items that were
//     queued when the round began. The leader cannot reorder a stream, so it defers the publisher's further items: it refuses
//     them without examining them. The router resends the deferred items behind the items of other publishers
//     (storeclient/deferred.go), and sets rpc.PublishItem.Resumes on the first, which ends the deferral.
//
// So an item waits for at most two turns of each other publisher in its stream: one in the current round, and one in the item's
// own round. For example, publisher A has queued 100 messages of 10 ms each, ahead of a message from B. After 5 messages, A has
// used maxTurn (50 ms), and the other 95 are deferred. B waits for 50 ms of work instead of 1 s.
//
// A single item can still make a command exceed MaxBatch. The type Cooldowns then defers that item's publisher for a while.
//
// A rejected alternative was to store a costly message without evaluating the selectors, as though all of them matched. In a
// backlog at its limit, such a message would evict messages that really match.
//
// # Terms
//
// The Terms of package leader define epoch, batch, record, view and session.
//
//   - stream, item: a stream is the numbered sequence of one router's publishes to the shard. An item is one element: a publish,
//     or a transaction's part.
//   - publisher: a user, or a single client that has no login (rpc.Publisher).
//   - quantum, turn: a quantum is what one session may add to a batch before the next session is served. A turn is the work that
//     one publisher may cause in one round of its stream (Turns).
//   - long command: a command in which a single item has at least LongCommand of work, or one publisher touches LongCommandVisits
//     nearly full backlogs.
//   - cooldown: the time after a long command during which the items of the responsible publisher are deferred (Cooldowns).
//   - wide, slot: a transaction is wide if its work is at least LongCommand. A wide transaction needs its publisher's slot, of
//     which there is one per node (WideSlots).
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
	Segment     = 40 * time.Nanosecond  // comparing one segment of an address with one segment of a pattern
	Recipient   = 40 * time.Nanosecond  // checking one subscription, when only some of a feed's subscriptions get a message
	KeyCopy     = 200 * time.Nanosecond // saving a deduplication key of the batch, for the rollback of a transaction
	listByte    = 4 * time.Nanosecond   // scanning or hashing a byte of a view's address list
	addressByte = 16 * time.Nanosecond  // matching and storing a byte of a long address, in one view

	shortAddress = 64 // addressByte is charged only for the bytes of an address beyond this length
)

// Times returns the work of n steps.
func Times(n int, work time.Duration) time.Duration { return time.Duration(n) * work }

// List returns the work of one pass over a view's address, if that address is a list of several addresses or patterns. For any
// other address, the result is 0.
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

// Turns divides a session's share of the shard among the session's publishers (bounds 3 and 4 in the package comment). The zero
// value is ready for use.
type Turns struct {
	roundEnd uint64                          // the stream number of the round's last item
	work     map[rpc.Publisher]time.Duration // each publisher's work in this round
	deferred map[rpc.Publisher]bool
	debt     time.Duration // work that Charge has added, and StartQuantum has not yet subtracted
}

// StartQuantum begins the leader's round-robin visit to the session, and subtracts one quantum from the session's debt.
func (t *Turns) StartQuantum() { t.debt = max(t.debt-quantum, 0) }

// HasQuantum reports whether the visit may continue. A session whose debt is at least one quantum is skipped.
func (t *Turns) HasQuantum() bool { return t.debt < quantum }

// Defers reports whether item, the next in the stream, must wait for a later turn. lastQueued is the stream number of the last
// queued item, and inCooldown tells whether the item's publisher is in cooldown.
func (t *Turns) Defers(item *rpc.PublishItem, lastQueued uint64, inCooldown bool) bool {
	if item.StreamSeq > t.roundEnd {
		// A new round begins, in which every publisher has a new turn.
		t.roundEnd = lastQueued
		clear(t.work)
	}
	if len(t.work)+len(t.deferred) == 0 && !inCooldown {
		// This is the usual case: no publisher has been charged any work in this round, or is being deferred.
		return false
	}
	publisher := item.Publisher()
	if item.Resumes {
		// The router has gone back to the publisher's first deferred item, and is resending from there. So the deferral can end
		// without reordering the publisher's messages.
		delete(t.deferred, publisher)
	}
	if item.Canceled {
		return false // Never defer a canceled item: it costs nothing, and the router would not resend it.
	}
	if t.work[publisher] >= maxTurn || inCooldown {
		t.StartDeferring(publisher)
	}
	return t.deferred[publisher]
}

// StartDeferring defers a publisher's items until an item has rpc.PublishItem.Resumes.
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

// DeferredRefusal returns a refusal that asks the router to resend an item after the publisher's cooldown, which may be 0.
func DeferredRefusal(cooldown time.Duration) *pb.Refusal {
	roundedUp := cooldown + time.Millisecond - 1
	return &pb.Refusal{Reason: uint32(model.ReasonDeferred), RetryAfterMs: uint32(roundedUp.Milliseconds())}
}
