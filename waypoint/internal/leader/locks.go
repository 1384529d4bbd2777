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

// lockTable holds, by subscription and seq, the messages that a transaction may settle: those of the prepared parts and
// of the parts in the batch. A locked message is not dispatched, dropped or moved, and no other transaction can settle
// it.
//
// A lock is independent of the message's delivery, which stays with its link and returns from it as usual. A locked
// message holds its group, because an abort must not reorder it (G3).
type lockTable map[uint64]map[uint64]shard.Range

func (t lockTable) any(sub uint64) bool { return len(t[sub]) > 0 }

func (t lockTable) has(sub, seq uint64) bool {
	if len(t) == 0 {
		return false
	}
	_, locked := t[sub][seq]
	return locked
}

// settlements checks the outcomes of transactions, and locks their messages until the transactions end.
type settlements struct {
	*env
	locks       lockTable // the dispatcher's
	dispatcher  *dispatcher
	deadLetters *deadLetters
	outcomes    *outcomeQueue
}

// sessionDeliveries implements ingest.Deliveries for the links of one session.
type sessionDeliveries struct {
	*settlements
	from *session
}

// Ready reports whether the outcomes can be checked. They cannot until their links have reported their deliveries.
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

// Check converts outcomes into settlements. It returns a refusal unless each delivery belongs to its link, unsettled.
//
// That includes a message that a limit has dropped. The shard cannot distinguish it from one that another consumer
// has settled, and a gap reports it to the subscriber as dropped, so it must not also count as processed.
func (s sessionDeliveries) Check(b *batch.Batch, outcomes []*pb.TransactionOutcome) ([]*shard.Settlement, *pb.Refusal) {
	list := make([]*shard.Settlement, 0, len(outcomes))
	for _, o := range outcomes {
		l := s.from.links.byKey[linkKey{o.Sub, o.Gen}]
		var e *dispatch.Entry
		if l != nil && l.state == linkAttached {
			e = l.cursor.core.Delivery(l.member.consumer, o.Seq, o.Attempts)
		}
		isUnsettled := e != nil && e.State == dispatch.Sent
		// The entry shows neither the lock of another transaction nor a drop in this batch.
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

// settlement returns the operation for an outcome. A rejected message is always flagged, and deadLetters then moves or
// drops it by the policy of that time.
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

// Lock locks the messages of a part.
func (s *settlements) Lock(list []*shard.Settlement) {
	for _, x := range list {
		if s.locks[x.Sub] == nil {
			s.locks[x.Sub] = map[uint64]shard.Range{}
		}
		s.locks[x.Sub][x.Seq] = shard.SettlementRange(x)
	}
}

// Commit records that the batch applies the settlements.
func (s *settlements) Commit(b *batch.Batch, list []*shard.Settlement) {
	for _, x := range list {
		// A rejected message stays in the backlog until it is moved. A settled one has left it already.
		if change := b.Change(x.Sub); x.Failures == 0 && !s.machine.IsSettled(x.Sub, x.Seq) {
			change.Settled = change.Settled.Add(shard.SettlementRange(x).Totals())
		}
	}
}

// Release unlocks the messages of a part that has ended.
func (s *settlements) Release(list []*shard.Settlement, committed bool) {
	// Each round handles a run of settlements of the same subscription.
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
				// The message came back from its link while it was locked. An entry that is still Sent stays with its
				// link.
				s.dispatcher.release(c, e)
			}
		}
		if len(s.locks[sub]) == 0 {
			delete(s.locks, sub)
		}
		if rejected {
			s.deadLetters.scanLater(sub) // the commit has only flagged the messages
		}
		s.machine.Expiries.FrontMoved(sub) // expiry checks have skipped the locked messages
		if c != nil && committed {
			// Rejected messages lose their entries too, but stay in the backlog, where deadLetters.scan finds them.
			s.dispatcher.removeRanges(c, ranges, s.deadLetters.moveDropped)
			s.outcomes.schedule(c) // its gap may be acknowledged now
		}
	}
}
