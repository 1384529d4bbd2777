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
// apply their overflow, because a full backlog must cost other subscribers nothing (G6).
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

// awaitRoom returns nil if a message from a broker may be stored now. Otherwise it defers the message and those behind it, or
// refuses it if it can never fit.
func (in *ingest) awaitRoom(b *batch, p *publish) *pb.Refusal {
	var tooLarge *pb.Refusal
	mayFitLater := false
	onlyRemovedHasRoom := false
	for _, t := range p.into {
		size := p.sizeIn(t)
		if t.withRoom != nil && in.hasRoom(b, t, t.withRoom, size) {
			return nil
		}
		for _, sub := range in.machine.Subscribers(t.id) {
			cur, ok := in.machine.Cursor(sub)
			switch hasRoom := ok && in.hasRoom(b, t, &cur, size); {
			case !ok || cur.Retains():
				// A history is always at its limit, and has no consumer that would make room.
			case hasRoom && cur.Status.Removed:
				// It may never be restored, so its room justifies neither taking the message nor a drop in another backlog.
				onlyRemovedHasRoom = true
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
	// A removed subscription must not delay a refusal that is certain.
	mustWait := mayFitLater || (onlyRemovedHasRoom && tooLarge == nil)
	if !mustWait {
		return tooLarge // nil if no backlog is full
	}
	p.session.stream.turns.startDeferring(p.item.Publisher())
	return deferredRefusal(roomRetryDelay)
}

// hasRoom reports whether a subscription of t would store a further message of the batch without dropping one.
func (in *ingest) hasRoom(b *batch, t *batchTopic, cur *shard.Cursor, size shard.Totals) bool {
	if cur.Limits.Overflow == model.OverflowReject {
		return true // checkLimits has admitted the message
	}
	backlog := b.remaining(cur.Sub, cur.Backlog).Add(t.added).Add(in.transactions.reserved[t.id])
	return !b.suspended(cur) && excess(cur.SizeLimits(), backlog.Add(size)) == shard.Totals{}
}
