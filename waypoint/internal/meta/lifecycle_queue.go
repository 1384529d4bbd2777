package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file removes queues without losing messages. To retire a queue is to remove it only if the queue's shard finds it unused.
// The difficulty is that a publish may arrive just after the shard has checked; beginRetiring describes the two solutions.
//
// A queue's interest is the entry in meta that makes routers store the messages of the queue's address. The queue's cursor is its
// state in the shard. doc.go defines the other terms.

// beginRetiring returns the first operation in retiring a queue.
//
//   - A declared queue (the policy gives its address the type queue) loses its interest, so routers withhold publishes.
//   - An auto-created queue (the policy gives its address no type) keeps its interest, because routers would otherwise treat the
//     address as a topic. Instead, the shard refuses any publish that arrives after the shard has ended the cursor.
func beginRetiring(s *Subscription) op {
	if s.autoCreated() {
		return &pb.MetaRetireQueue{Id: s.ID}
	}
	return &pb.MetaRemoveInterest{Id: s.ID}
}

// retireUndeclaredQueues removes the interest of the queues that the given policy does not allow. Call it just before proposing
// that policy, so that the removals take effect no later than the policy, and no router stores messages that cannot be consumed.
func (lc *lifecycle) retireUndeclaredQueues(policy *model.Policy) {
	for _, s := range lc.machine.queuesNotAllowedBy(policy) {
		lc.proposer.add(&pb.MetaRemoveInterest{Id: s.ID}, func(outcome) { lc.advance(s.ID) })
	}
}

// retire removes a retiring queue if the shard finds no links, backlog or recoverable drops. A queue that is in use returns to
// service if the queue is bound to an exchange or the policy allows it. Otherwise the queue stays as an orphan until it is empty,
// removed or declared again.
func (lc *lifecycle) retire(t *task, s *Subscription) {
	lc.whenEpochAcked(t, s, func() {
		lc.callShard(t, s, &pb.UpdateCursorsRequest{EndIdle: []uint64{s.ID}}, func(busy *rpc.Error) {
			switch {
			case busy == nil:
				// The shard found the queue idle, and has ended the cursor.
				lc.log.Info("removing an unused queue", "address", s.queueAddress(), "id", s.ID)
				lc.commitStep(t, s.ID, lc.queueRemoval(s, removedAsUnused))
			case s.Identity.Bound || lc.machine.allowsQueue(s):
				// The queue is in use, and is either bound to an exchange or allowed by the policy. It returns to service.
				delete(lc.orphans, s.ID)
				lc.commitStep(t, s.ID, &pb.MetaAddInterest{Id: s.ID, ShardLimitsVersion: s.ShardLimitsVersion})
			default:
				lc.warnOrphan(s)
				delete(lc.tasks, s.ID) // the next tick checks again
				lc.unpark(s.ID)
			}
		})
	})
}

// removeQueueIfEmpty removes a queue at an operator's request. It refuses a queue with a backlog, because a queue cannot be
// undeleted. As in lifecycle.retire, routers stop publishing before the shard checks for a backlog, so the check sees every
// accepted message.
func (lc *lifecycle) removeQueueIfEmpty(q *request, s *Subscription) {
	if s.State == Creating || lc.tasks[s.ID] != nil {
		// A subscription takes one step at a time. Wait for the current step, which may itself remove the queue.
		lc.await(s.ID, q, func() {
			if current := lc.machine.sub(s.ID); current == nil || current.State == Removing {
				lc.respondWhenRemoved(q, s.ID)
			} else {
				lc.removeQueueIfEmpty(q, current)
			}
		})
		return
	}
	t := &task{busy: true} // keeps lifecycle.advance from starting another step for s
	lc.tasks[s.ID] = t
	lc.proposer.add(beginRetiring(s), func(outcome) {
		lc.leases.whenAcked(lc.machine.Epoch(), func() {
			lc.callShard(t, s, &pb.UpdateCursorsRequest{EndEmpty: []uint64{s.ID}}, func(notEmpty *rpc.Error) {
				lc.finishQueueRemoval(q, t, s, notEmpty)
			})
		})
	})
}

func (lc *lifecycle) finishQueueRemoval(q *request, t *task, s *Subscription, notEmpty *rpc.Error) {
	if notEmpty != nil {
		q.fail(rpc.Errorf(amqp.ErrCondPreconditionFailed,
			"queue %q has a backlog or recoverable drops, and a removed queue cannot be restored; "+
				"pass --now to remove it with its messages", s.Address))
		lc.advance(s.ID) // lifecycle.retire puts the queue back into service
		return
	}
	lc.log.Info("removing a queue", "address", s.Address, "id", s.ID, "reason", removedByOperator)
	lc.respondWhenRemoved(q, s.ID)
	lc.commitStep(t, s.ID, lc.queueRemoval(s, removedByOperator))
}

const removedAsUnused = "unused"

// queueRemoval returns the operation that removes a queue. The operation usually leaves a tombstone, which makes routers reject
// publishes to the address for UndeleteMs.
func (lc *lifecycle) queueRemoval(s *Subscription, reason string) *pb.MetaRemove {
	o := &pb.MetaRemove{Id: s.ID, Reason: reason}
	if lc.machine.durablePatternOver(s) != "" {
		// A durable subscription receives this address through a pattern. Leave no tombstone, which would reject the publishes
		// that the subscription should get.
		return o
	}
	// Setting UndeleteMs requests the tombstone. A declared queue that is removed as unused gets none, because that removal only
	// frees the queue's record, and the next publish should recreate the queue.
	if s.autoCreated() || reason != removedAsUnused {
		o.UndeleteMs = lc.cfg.UndeleteWindow.Milliseconds()
	}
	return o
}

func (lc *lifecycle) warnOrphan(s *Subscription) {
	if _, warned := lc.orphans[s.ID]; warned {
		return
	}
	lc.orphans[s.ID] = struct{}{}
	lc.log.Warn("the policy no longer declares this queue, but it still has messages or consumers; declare it again, "+
		"or remove it with posthouse subscription rm --now",
		"address", s.Address, "id", s.ID)
}
