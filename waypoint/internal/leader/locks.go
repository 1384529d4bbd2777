package leader

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/dispatch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// lockTable holds the locked messages, by subscription and seq. The leader locks a message that a consumer has accepted or
// rejected inside a transaction, so that nothing else removes the message before the transaction ends.
//
// A lock begins when the transaction is added to a batch, and ends with the commit or abort. A locked message is not dispatched,
// dropped, dead-lettered, or settled by another transaction.
//
// A lock does not affect the message's current delivery, which stays with the link, and goes back to the backlog if the link
// ends. A locked message blocks its message group, because after an abort the message would otherwise be delivered behind later
// messages of the group, which would break the ordering guarantee (G3).
type lockTable map[uint64]map[uint64]shard.Range

func (t lockTable) any(sub uint64) bool { return len(t[sub]) > 0 }

func (t lockTable) has(sub, seq uint64) bool {
	if len(t) == 0 {
		return false
	}
	_, locked := t[sub][seq]
	return locked
}

// settlements checks the outcomes in transactions, and locks the affected messages until the transactions end.
type settlements struct {
	*env
	locks       lockTable // the same table as dispatcher.locks
	dispatcher  *dispatcher
	deadLetters *deadLetters
	outcomes    *outcomeQueue
}

// sessionDeliveries implements ingest.Deliveries for the links of one session.
type sessionDeliveries struct {
	*settlements
	from *session
}

// Ready reports whether Check may be called. Check needs to know each link's deliveries, which a router reports when it attaches
// the link in a new session, as after a leader change. So Ready is false while the link of any outcome is still attaching, or is
// unknown and the router has not finished reattaching its links.
func (s sessionDeliveries) Ready(outcomes []*pb.TransactionOutcome) bool {
	for _, o := range outcomes {
		l := s.from.links.byKey[linkKey{o.Sub, o.Gen}]
		mayStillAttach := l == nil && !s.from.Reattached
		isAttaching := l != nil && (l.state == linkPending || l.state == linkLoading)
		if mayStillAttach || isAttaching {
			return false
		}
	}
	return true
}

// Check converts outcomes into settlements, which are the operations that take effect when the transaction commits. It returns a
// refusal unless each delivery is unsettled and still belongs to the outcome's link.
//
// Check also refuses if a retention limit has dropped the message while the consumer held it, because the shard cannot tell that
// case from a message that another consumer has settled. Also, the subscriber is told that the message was dropped (a gap
// report), so the message must not count as processed too.
func (s sessionDeliveries) Check(b *batch.Batch, outcomes []*pb.TransactionOutcome) ([]*shard.Settlement, *pb.Refusal) {
	list := make([]*shard.Settlement, 0, len(outcomes))
	for _, o := range outcomes {
		l := s.from.links.byKey[linkKey{o.Sub, o.Gen}]
		var e *dispatch.Entry
		if l != nil && l.state == linkAttached {
			e = l.cursor.core.Delivery(l.member.consumer, o.Seq, o.Attempts)
		}
		isUnsettled := e != nil && e.State == dispatch.Sent
		// The state of e does not reflect a lock by another transaction or a drop in this batch, so check those separately.
		if !isUnsettled || s.locks.has(o.Sub, o.Seq) || b.Changes[o.Sub].Drops(o.Seq) {
			refusal := &pb.Refusal{Condition: "amqp:transaction:rollback", Reason: uint32(model.ReasonDeliveryLost)}
			if cur, ok := s.machine.Cursor(o.Sub); ok && l != nil {
				refusal.Subscription = cur.Name
			}
			return nil, refusal
		}
		list = append(list, s.settlement(o, e))
	}
	return list, nil
}

// settlement returns the operation for an outcome. A rejected message is only flagged as rejected, whether or not it has a
// dead-letter address. After the commit, deadLetters moves or drops the message according to the policy at that time.
func (s *settlements) settlement(o *pb.TransactionOutcome, e *dispatch.Entry) *shard.Settlement {
	x := &shard.Settlement{Sub: o.Sub, Seq: o.Seq, Messages: e.After.Messages, Bytes: e.After.Bytes}
	x.Size = e.Range().Totals().Bytes
	if !o.Rejected {
		return x
	}
	x.Count = e.Attempts + 1
	x.Failures = (e.Failures + 1) | shard.FlagRejected
	if len(o.Encoded) > 0 && len(o.Encoded) <= rpc.MaxOutcomeBytes && s.hasDiskForAnnotations(o.Sub) {
		if encoded := message.EncodeAnnotations(message.DecodeAnnotations(o.Encoded)); encoded != nil {
			x.Annotations = s.withStoredAnnotations(o.Sub, o.Seq, encoded)
		}
	}
	return x
}

// HasLocks reports whether any message of a subscription is locked.
func (s *settlements) HasLocks(sub uint64) bool { return s.locks.any(sub) }

// Lock locks the messages that a transaction's part (its operations in this shard) settles.
func (s *settlements) Lock(list []*shard.Settlement) {
	for _, x := range list {
		if s.locks[x.Sub] == nil {
			s.locks[x.Sub] = map[uint64]shard.Range{}
		}
		s.locks[x.Sub][x.Seq] = shard.SettlementRange(x)
	}
}

// Commit is called when b commits the transaction. It adds the accepted messages to batch.Change.Settled, so that later decisions
// for b (see Batch.Remaining) know how much the backlog shrinks. The messages stay locked until Release.
func (s *settlements) Commit(b *batch.Batch, list []*shard.Settlement) {
	for _, x := range list {
		// Count only the messages that leave the backlog with this batch. A rejected message (Failures is not 0) stays until
		// deadLetters disposes of it, and a message for which IsSettled is true has left already.
		if change := b.Change(x.Sub); x.Failures == 0 && !s.machine.IsSettled(x.Sub, x.Seq) {
			change.Settled = change.Settled.Add(shard.SettlementRange(x).Totals())
		}
	}
}

// Release unlocks the messages of a part that has committed or aborted.
func (s *settlements) Release(list []*shard.Settlement, committed bool) {
	// Each iteration handles consecutive settlements of the same subscription.
	for len(list) > 0 {
		sub := list[0].Sub
		rejected := false
		c := s.dispatcher.find(sub)
		var ranges []shard.Range
		for ; len(list) > 0 && list[0].Sub == sub; list = list[1:] {
			x := list[0]
			delete(s.locks[sub], x.Seq)
			ranges = append(ranges, shard.SettlementRange(x))
			isRejected := committed && x.Failures != 0
			rejected = rejected || isRejected
			switch e := c.find(x.Seq); {
			case e == nil:
			case committed && !isRejected:
				c.gaps.Accepted(&e.GapTicket)
			case !committed && e.State == dispatch.Locked:
				// The message went back to the backlog while it was locked, so make it available again. A message that is still
				// in flight (dispatch.Sent) stays with its link instead.
				s.dispatcher.release(c, e)
			}
		}
		if len(s.locks[sub]) == 0 {
			delete(s.locks, sub)
		}
		if rejected {
			s.deadLetters.scanLater(sub) // the commit has only flagged the rejected messages, not moved them
		}
		s.machine.Expiries.FrontMoved(sub) // Ask for an expiry check, because earlier checks have skipped the locked messages.
		if c != nil && committed {
			// Remove all of the messages from dispatch, including the rejected ones. Those stay in the stored backlog, where
			// deadLetters.scan finds them.
			s.dispatcher.removeRanges(c, ranges, s.deadLetters.moveDropped)
			s.outcomes.schedule(c) // Accepting a delivery also acknowledges its gap report, if any, and that has to be committed.
		}
	}
}
