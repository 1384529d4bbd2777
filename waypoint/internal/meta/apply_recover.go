package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations of a recovery or restore, which Recover proposes and meta.proto documents.

// adopt handles a cursor that a shard has but meta has no record of, by creating an active subscription under the cursor's ID.
// The outcome's id is the subscription that previously had the name, or 0.
func (a *applyContext) adopt(o *pb.MetaAdopt) outcome {
	name := nameKeyOf(o.Create.Identity)
	holders := []uint64{a.names[name], a.replacements[name]}
	switch {
	case o.Id == 0 || a.subs[o.Id] != nil || o.Create.Replaces != 0:
		return outcome{code: codeStale}
	case slices.Max(holders) > o.Id:
		// IDs grow with the log index, so the name's current holder is the newer subscription, and keeps the name.
		return outcome{code: codeNameTaken, id: slices.Max(holders)}
	}
	for _, id := range holders {
		if id != 0 {
			a.softDelete(id, "replaced: a recovery found a newer subscription of the same name", o.UndeleteMs)
		}
	}
	// The cursor already exists, and no leader is running to take the subscription through its creation, so do all steps in this
	// entry.
	a.insert(o.Id, o.Create)
	a.addInterest(&pb.MetaAddInterest{Id: o.Id, ShardLimitsVersion: a.index})
	a.activate(&pb.MetaActivate{Id: o.Id})
	return outcome{id: holders[0]}
}

func (a *applyContext) recover(o *pb.MetaRecover) outcome {
	// Forget all routers. A router that outlives the recovery registers again, and reports the publishes that it accepted in the
	// meantime.
	for id := range a.routers {
		delete(a.routers, id)
		a.changedRouters.add(id)
	}
	// Restart the expiry of all subscriptions, so that the age of a backup does not expire them. The next leader records the time
	// since this entry as a clock jump, which ages every timestamp up to this entry. Links therefore count as detached slightly
	// after this entry.
	restart := a.time + clustertime.Tolerance
	for _, id := range slices.Sorted(maps.Keys(a.subs)) {
		a.update(id, func(s *Subscription) {
			// Raise the generation (the fencing token of an attach) to the recovery's ID, so that new links outrank any link that
			// attached in the log entries that were lost.
			s.Gen = max(s.Gen, o.Id)
			s.LinkRouter = routerID{}
			s.DetachedAt = restart
			s.DetachEvent = connectionClosed
			s.FirstDetachedAt = 0
		})
	}
	// A router's table of stored addresses may reflect log entries that were lost, so incremental updates cannot correct it.
	// Clear the log of changes, so that every router gets the full table.
	a.startEpoch()
	a.interestLog = nil
	a.trimmedEpoch = a.index
	a.interestLogBytes = 0
	return outcome{}
}
