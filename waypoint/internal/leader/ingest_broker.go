package leader

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Messages from external brokers.
//
// A broker rule with the mode in moves a whole backlog as fast as it can, and the broker keeps what the rule does not take.
// So its message waits while every backlog that would store it is full. If one has room, the message is stored and the others
// apply their overflow, because a full backlog must cost other subscribers nothing (G6). A provisional subscription,
// which is about to go with all that it holds, justifies neither taking a message from the broker nor a drop in another
// backlog.
//
// The message waits by being deferred (ingest_work.go); each rule is an rpc.Publisher of its own. A rejection would be
// simpler. But the rule's later messages could then pass it, and non-durable subscribers would get a copy of every attempt.

// roomRetryDelay is how long a message from a broker waits before the leader looks for room again.
const roomRetryDelay = 200 * time.Millisecond

func (p *publish) isFromBroker() bool { return p.session != nil && p.item.User == model.BridgeUser }

// followsWaitingMessage reports whether awaitRoom has deferred an earlier message of the same rule in this batch.
func (p *publish) followsWaitingMessage() bool {
	return p.isFromBroker() && p.session.stream.turns.deferred[p.item.Publisher()]
}

// isProvisional reports whether a subscription is removed, and may never be restored, or only serves a reader of the
// history.
func isProvisional(cur *shard.Cursor) bool { return cur.Status.Removed || model.IsReaderName(cur.Name) }

// checkUnmatched decides on a message from a broker that no subscription would store. It returns nil only if the
// selector of a lasting subscription has declined it, because a rule may discard such a message
// (model.BrokerRule.DiscardUnmatched).
func (in *ingest) checkUnmatched(p *publish) *pb.Refusal {
	if !p.topic.hasSubscription() {
		// The last one has just gone. The rule tries again as for a direct address, or returns the message to the
		// broker.
		return removedRefusal()
	}
	for _, t := range p.topic.selected {
		for _, sub := range in.machine.Subscribers(t.id) {
			if cur, ok := in.machine.Cursor(sub); ok && !isProvisional(&cur) {
				return nil
			}
		}
	}
	return p.wait()
}

// wait defers a message from a broker, and those behind it.
func (p *publish) wait() *pb.Refusal {
	p.session.stream.turns.startDeferring(p.item.Publisher())
	return deferredRefusal(roomRetryDelay)
}

// awaitRoom returns nil if a message from a broker may be stored now. Otherwise it defers the message and those behind it, or
// refuses it if it can never fit.
func (in *ingest) awaitRoom(b *batch, p *publish) *pb.Refusal {
	var tooLarge *pb.Refusal
	mayFitLater := false
	removedHasRoom := false
	hasReader, hasHistory := false, false
	for _, t := range p.into {
		size := p.sizeIn(t)
		if t.withRoom != nil && in.hasRoom(b, t, t.withRoom, size) {
			return nil
		}
		for _, sub := range in.machine.Subscribers(t.id) {
			cur, ok := in.machine.Cursor(sub)
			switch hasRoom := ok && in.hasRoom(b, t, &cur, size); {
			case !ok:
			case cur.Retains():
				// A history is always at its limit, and has no consumer that would make room.
				hasHistory = true
			case model.IsReaderName(cur.Name):
				hasReader = true
			case hasRoom && cur.Status.Removed:
				removedHasRoom = true
			case hasRoom:
				t.withRoom = &cur
				return nil
			case cur.Limits.MaxBytes != 0 && size.Bytes > cur.Limits.MaxBytes:
				tooLarge = sizeRefusal(&cur, size.Bytes)
			default:
				mayFitLater = true
			}
		}
	}
	// A reader does not hold up what the history would take without it.
	onlyProvisional := removedHasRoom || (hasReader && !hasHistory)
	// A provisional subscription must not delay a refusal that is certain.
	mustWait := mayFitLater || (onlyProvisional && tooLarge == nil)
	if !mustWait {
		return tooLarge // nil if no backlog is full
	}
	return p.wait()
}

// hasRoom reports whether a subscription of t would store a further message of the batch without dropping one.
func (in *ingest) hasRoom(b *batch, t *batchTopic, cur *shard.Cursor, size shard.Totals) bool {
	if cur.Limits.Overflow == model.OverflowReject {
		return true // checkLimits has admitted the message
	}
	backlog := b.remaining(cur.Sub, cur.Backlog).Add(t.added).Add(in.transactions.reserved[t.id])
	return !b.suspended(cur) && excess(cur.SizeLimits(), backlog.Add(size)) == shard.Totals{}
}
