package meta

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// beginRetiring returns the first step in removing a queue if it is empty. Without a capture, routers withhold publishes
// to a queue that the policy declares, but would treat an auto-created one as a topic. So that one stays captured, and
// its shard refuses the publishes that arrive after it has ended the cursor.
func beginRetiring(s *Subscription) op {
	if s.autoCreated() {
		return &pb.MetaRetireQueue{Id: s.ID}
	}
	return &pb.MetaRemoveInterest{Id: s.ID}
}

// endKeeping takes out what a policy does not keep any more. It goes before the policy, into the same command: so no router keeps for nobody what is published.
func (lc *lifecycle) retireUndeclaredQueues(policy *model.Policy) {
	for _, s := range lc.machine.queuesNotAllowedBy(policy) {
		lc.proposer.add(&pb.MetaRemoveInterest{Id: s.ID}, func(outcome) { lc.advance(s.ID) })
	}
}

// retire ends a kept address that is out of the capture, if nobody is there and nothing is left. Else it goes on, if it is still to be kept, or waits until
// somebody removes it, or has it kept again.
func (lc *lifecycle) retire(t *task, s *Subscription) {
	lc.whenEpochConfirmed(t, s, func() {
		lc.callShard(t, s, shardOp{endIfIdle: s.ID, done: func(busy *rpc.Error) {
			switch {
			case busy == nil:
				lc.log.Info("a kept address is removed, which nobody uses", "address", s.Address, "id", s.ID)
				lc.commitStep(t, s.ID, &pb.MetaRemove{Id: s.ID, Reason: "nobody used it"})
			case lc.machine.allowsQueue(s):
				delete(lc.orphans, s.ID)
				lc.commitStep(t, s.ID, &pb.MetaAddInterest{Id: s.ID, ShardLimitsVersion: s.ShardLimitsVersion})
			default:
				lc.warnOrphan(s)
				delete(lc.tasks, s.ID) // the next tick asks again
				lc.unpark(s.ID)
			}
		}})
	})
}

// removeEmpty removes a kept address for an operator, unless something is kept of it, which could not come back. As in retire, it is out of the capture before the shard
// looks: so what is accepted until then is found, and the address goes on.
func (lc *lifecycle) removeQueueIfEmpty(q *request, s *Subscription) {
	if s.State == Creating || lc.tasks[s.ID] != nil {
		lc.park(s.ID, q, func() {
			if now := lc.machine.sub(s.ID); now == nil || now.State == Removing {
				lc.respondWhenRemoved(q, s.ID)
			} else {
				lc.removeQueueIfEmpty(q, now)
			}
		})
		lc.ensureTask(s.ID)
		return
	}
	t := &task{busy: true} // nobody else takes a step of it meanwhile
	lc.tasks[s.ID] = t
	lc.proposer.add(beginRetiring(s), func(outcome) {
		lc.leases.whenConfirmed(lc.machine.Epoch(), func() {
			lc.callShard(t, s, shardOp{endIfEmpty: s.ID, done: func(full *rpc.Error) { lc.finishQueueRemoval(q, t, s, full) }})
		})
	})
}

func (lc *lifecycle) finishQueueRemoval(q *request, t *task, s *Subscription, full *rpc.Error) {
	if full != nil {
		q.fail(refusal(amqp.ErrCondPreconditionFailed,
			"%q is kept for all receivers there, and can't come back once it is removed: its backlog would be gone for good; say now (--now) if that is meant", s.Address))
		lc.advance(s.ID) // it goes on, as retire has it
		return
	}
	lc.log.Info("a kept address is removed", "address", s.Address, "id", s.ID, "reason", removedByOperator)
	lc.respondWhenRemoved(q, s.ID)
	lc.commitStep(t, s.ID, &pb.MetaRemove{Id: s.ID, Reason: removedByOperator})
}

func (lc *lifecycle) warnOrphan(s *Subscription) {
	if _, told := lc.orphans[s.ID]; told {
		return
	}
	lc.orphans[s.ID] = struct{}{}
	lc.log.Warn("no policy keeps this address any more, and it has messages left, or receivers: remove it (posthouse subscription rm --now), or have it kept again",
		"address", s.Address, "id", s.ID)
}
