package meta

import (
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations that edit a subscription. The operations are documented in meta.proto.

// isEditable reports whether s, which may be nil, is a subscription that stores messages (Active or Deleted) and is not a queue.
func isEditable(s *Subscription) bool {
	return s != nil && (s.State == Active || s.State == Deleted) && !s.Identity.Queue
}

func (a *applyContext) share(o *pb.MetaShare) outcome {
	s := a.subs[o.Id]
	if !isEditable(s) {
		return outcome{code: codeNotFound}
	}
	if s.Identity.Shared {
		return outcome{}
	}
	a.update(o.Id, func(s *Subscription) {
		s.Identity = proto.CloneOf(s.Identity)
		s.Identity.Shared = true
		s.Revision = s.copyRevision()
		s.Revision.WasExclusive = true
		// The shard learns of the sharing along with the limits, and attaches wait until the shard has the limits.
		s.LimitsVersion = a.index
		// Only the shard knows the links of a shared subscription; see linkChecker.
		s.LinkRouter = routerID{}
		s.FirstDetachedAt = 0
	})
	return outcome{}
}

func (a *applyContext) beginRebind(o *pb.MetaBeginRebind) outcome {
	s := a.subs[o.Id]
	if !isEditable(s) {
		return outcome{code: codeNotFound}
	}
	isSuperseded := s.Pending != nil || o.Version <= s.Revision.GetVersion()
	isBeingReplaced := s.State == Active && a.replacements[nameKeyOf(s.Identity)] != 0
	// The policy may have changed since the leader checked.
	changesShard := a.slots.Shard(a.policy.Namespace(o.Address)) != a.slots.Shard(a.policy.Namespace(s.Address))
	if isSuperseded || isBeingReplaced || changesShard || a.policy.CheckStoredPattern(o.Address) != nil {
		return outcome{code: codeStale}
	}
	var epoch uint64
	for address := range model.Elements(o.Address) {
		epoch = max(epoch, a.holdInterest(address, false))
	}
	a.update(o.Id, func(s *Subscription) {
		s.Pending = o
		s.Epoch = epoch
	})
	return outcome{}
}

func (a *applyContext) finishRebind(o *pb.MetaFinishRebind) outcome {
	old := a.subs[o.Id]
	if !isEditable(old) || old.Pending == nil || old.Pending.Version != o.Version {
		return outcome{code: codeNotFound}
	}
	a.update(o.Id, func(s *Subscription) {
		*s = *old.rebound(old.Pending)
		s.Epoch = 0
		if old.hasAddresses(s.Address) {
			return
		}
		// The edit has not waited for lost routers, which therefore may not know the new interest (G2). Record an unknown loss
		// for each lost router. Each such loss also raises the upper bound by 1, which is how rpc.PartitionLoss.Latest recognizes
		// the newer state.
		for _, lost := range a.unknownLosses() {
			s.Losses = addLoss(s.Losses, lost.routerID, 1, false, true)
		}
	})
	for _, address := range old.addresses() {
		a.releaseInterest(address, false)
	}
	return outcome{}
}
