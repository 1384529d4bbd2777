package meta

import (
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations that edit a subscription, which are documented in meta.proto. share makes an exclusive
// subscription shared. A rebind changes the address or selector, and takes two Raft log entries:
//
//  1. beginRebind registers an interest in the new addresses, which tells the routers to store the messages published there.
//  2. finishRebind switches the subscription over, and releases the interest in the old addresses.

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
		// The shard learns that the subscription is shared from the update that carries the limits. Raise LimitsVersion, so that
		// meta sends that update. Attaches wait until the shard has applied it.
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
		// A router whose lease has expired may not know of the new addresses, because the edit has not waited for such routers.
		// It may therefore accept publishes to these addresses without storing them, and the subscriber must be told (G2). So
		// record a loss of unknown size for each such router. Count 1 message too, because rpc.PartitionLoss.Latest would
		// otherwise take the new record for an outdated one: it recognizes a newer loss by its higher count.
		for _, lost := range a.unknownLosses() {
			s.Losses = addLoss(s.Losses, lost.routerID, 1, false, true)
		}
	})
	for _, address := range old.addresses() {
		a.releaseInterest(address, old)
	}
	return outcome{}
}
