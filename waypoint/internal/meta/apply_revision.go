package meta

import (
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations that edit a subscription. share makes an exclusive subscription shared. A rebind changes the
// address or selector in two entries: beginRebind adds an interest in the new addresses, so that routers store their messages,
// and finishRebind switches the subscription over and releases the old addresses. The operations are documented in meta.proto.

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
		// Forget the link, because only the shard tracks the links of a shared subscription. Meta polls the shard instead
		// (linkChecker).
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
	// Check the shard again, because a policy change since the leader's check may have put the two addresses in different shards.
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
		// The edit has not waited for routers whose leases have expired, so they may accept publishes to the new addresses
		// without storing them (G2). Record an unknown loss for each such router. Add 1 message too, because
		// rpc.PartitionLoss.Latest recognizes a newer loss by its higher count.
		for _, lost := range a.unknownLosses() {
			s.Losses = addLoss(s.Losses, lost.routerID, 1, false, true)
		}
	})
	for _, address := range old.addresses() {
		a.releaseInterest(address, false)
	}
	return outcome{}
}
