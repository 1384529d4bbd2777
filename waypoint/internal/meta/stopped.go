package meta

import (
	"fmt"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A shard that is stored on only some members can lose its quorum while the rest of the cluster works. Such a shard counts as
// "stopped" once it has had no leader for several seconds while another Raft group had one (rpc.ShardWatch).
//
// Meta fails a request that needs a stopped shard, instead of letting it wait. A router runs only a bounded number of requests
// for each user at a time, so waiting requests would block the user's requests for healthy shards (guarantee G15, isolation). A
// creation, edit or removal that has begun still finishes when the shard returns.

// checkShard returns a refusal if the shard of an address is stopped.
func (e *env) checkShard(address string) *rpc.Error {
	if shard := e.machine.Shard(address); e.cfg.Hub.Shards().Stopped(shard) {
		return (&rpc.StoppedError{Shard: shard}).Refusal()
	}
	return nil
}

// failIfStopped fails a request that waits for a subscription in a stopped shard, and reports whether the request was failed.
func (lc *lifecycle) failIfStopped(id uint64, q *request) bool {
	s := lc.machine.sub(id)
	// The exception is a router's report of publishes that it did not store, which must be recorded however long that takes.
	if _, isReport := q.msg.(*pb.ReportLossRequest); isReport || s == nil {
		return false
	}
	refusal := lc.checkShard(s.Address)
	if refusal == nil {
		return false
	}
	refusal.Description = fmt.Sprintf("a change to %q will finish when its shard returns: %s", s.Name(), refusal.Description)
	q.fail(refusal)
	return true
}

// failStoppedWaiters fails the requests that began to wait before their shard stopped, and reports whether there were any.
func (lc *lifecycle) failStoppedWaiters() (failed bool) {
	for id, list := range lc.parked {
		for _, p := range list {
			failed = lc.failIfStopped(id, p.q) || failed
		}
	}
	return failed
}

// checkStopped refuses a new policy that changes what a stopped shard retains for replay. Otherwise it returns the IDs of the
// histories (the internal subscriptions that retain messages for replay) in stopped shards. The new policy does not affect these
// histories, so the change need not wait for them. The caller must have called next.Prepare.
func (r *historyReconciler) checkStopped(next *model.Policy) (unaffected map[uint64]bool, refusal *rpc.Error) {
	unaffected = map[uint64]bool{}
	for _, s := range r.machine.retentions() {
		if r.checkShard(s.Address) != nil {
			unaffected[s.ID] = true
		}
	}
	current, _ := r.machine.Policy()
	before := current.Retentions()
	after := next.Retentions()
	slots := r.machine.Slots()
	for _, policy := range []*model.Policy{current, next} {
		for pattern := range policy.Retentions() {
			shard := slots[rpc.Slot(policy.Namespace(pattern))]
			if before[pattern] != after[pattern] && r.cfg.Hub.Shards().Stopped(shard) {
				refusal = (&rpc.StoppedError{Shard: shard}).Refusal()
				refusal.Description = fmt.Sprintf("cannot change the retention of %q: %s", pattern, refusal.Description)
				return nil, refusal
			}
		}
	}
	return unaffected, nil
}
