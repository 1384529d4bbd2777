package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A recovery or restore restarts the cluster from a surviving replica or a backup, so meta's latest log entries may be lost.
// Shards and routers may still remember the effects of those entries. This file applies the two operations with which
// Machine.Recover resolves that: adopt rebuilds a lost subscription, and recover resets routers and links.

// adopt saves the backlog of a subscription that meta has lost, but whose cursor (its position in the stored messages) still
// exists in a shard. It recreates the subscription with the original ID. If another subscription has the same name, the newer of
// the two wins and the older is deleted. On success, outcome.id is the subscription that lost the name, or 0.
func (a *applyContext) adopt(o *pb.MetaAdopt) outcome {
	name := nameKeyOf(o.Create.Identity)
	holders := []uint64{a.names[name], a.replacements[name]}
	switch {
	case o.Id == 0 || a.subs[o.Id] != nil || o.Create.Replaces != 0:
		return outcome{code: codeStale}
	case slices.Max(holders) > o.Id:
		// A higher ID means a newer subscription, so the lost subscription is the older one. The caller removes its cursor.
		return outcome{code: codeNameTaken, id: slices.Max(holders)}
	}
	for _, id := range holders {
		if id != 0 {
			a.softDelete(id, "replaced: a recovery found a newer subscription of the same name", o.UndeleteMs)
		}
	}
	// Meta's leader normally proposes the next three operations one by one, but no leader runs during a recovery.
	a.insert(o.Id, o.Create)
	a.addInterest(&pb.MetaAddInterest{Id: o.Id, ShardLimitsVersion: a.index})
	a.activate(&pb.MetaActivate{Id: o.Id})
	return outcome{id: holders[0]}
}

func (a *applyContext) recover(o *pb.MetaRecover) outcome {
	// Forget all routers. A router that is still running registers again, and reports the publishes that it accepted without a
	// lease.
	for id := range a.routers {
		delete(a.routers, id)
		a.changedRouters.add(id)
	}
	// Treat every subscription as just detached, so that its expiry starts over. Otherwise, restoring a week-old backup would
	// expire every subscription with a shorter timeout.
	//
	// Using a.time, the group's elapsed time, as the time of the detach would not be enough. The next leader records the week
	// since the backup as a clock jump, and adds it to the age of every timestamp at or before a.time (see clustertime.Jump). So
	// use a slightly later time.
	restart := a.time + clustertime.Tolerance
	for _, id := range slices.Sorted(maps.Keys(a.subs)) {
		a.update(id, func(s *Subscription) {
			// Each attach gets the next generation (s.Gen) as a fencing token, and the link with the higher generation wins.
			// Shards may remember generations that meta has lost, so continue from the recovery's ID, which exceeds all of them.
			s.Gen = max(s.Gen, o.Id)
			s.LinkRouter = routerID{}
			s.DetachedAt = restart
			s.DetachEvent = connectionClosed
			s.FirstDetachedAt = 0
		})
	}
	// Make every router reload its whole table of stored addresses. The table may contain changes that meta has lost, which
	// incremental updates from interestLog would never undo.
	a.startEpoch()
	a.interestLog = nil
	a.trimmedEpoch = a.index
	a.interestLogBytes = 0
	return outcome{}
}
