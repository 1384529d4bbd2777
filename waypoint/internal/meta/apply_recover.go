package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations of a recovery or restore. They are documented in meta.proto, and proposed by Recover.

func (a *applyContext) adopt(o *pb.MetaAdopt) outcome {
	name := nameKeyOf(o.Create.Identity)
	holders := []uint64{a.names[name], a.replacements[name]}
	switch {
	case o.Id == 0 || a.subs[o.Id] != nil || o.Create.Replaces != 0:
		return outcome{code: codeStale}
	case slices.Max(holders) > o.Id:
		return outcome{code: codeNameTaken, id: slices.Max(holders)}
	}
	for _, id := range holders {
		if id != 0 {
			a.softDelete(id, "replaced: a recovery found a newer subscription of the same name", o.UndeleteMs)
		}
	}
	a.insert(o.Id, o.Create)
	a.addInterest(&pb.MetaAddInterest{Id: o.Id, ShardLimitsVersion: a.index})
	a.activate(&pb.MetaActivate{Id: o.Id})
	return outcome{id: holders[0]}
}

func (a *applyContext) recover(o *pb.MetaRecover) outcome {
	// A router that outlives the recovery registers again, and reports what it accepted meanwhile.
	for id := range a.routers {
		delete(a.routers, id)
		a.changedRouters.add(id)
	}
	// The next leader records the time since this entry as a clock jump, which ages everything up to this entry. Links
	// count as detached just after it, so the age of a backup does not expire its subscriptions.
	restart := a.time + clustertime.Tolerance
	for _, id := range slices.Sorted(maps.Keys(a.subs)) {
		a.update(id, func(s *Subscription) {
			s.Gen, s.LinkRouter = max(s.Gen, o.Id), routerID{}
			s.DetachedAt, s.DetachEvent, s.FirstDetachedAt = restart, connectionClosed, 0
		})
	}
	// No change leads from a table of the lost history to the current one, so every router gets the full table.
	a.startEpoch()
	a.interestLog, a.trimmedEpoch = nil, a.index
	a.interestLogBytes = 0
	return outcome{}
}
