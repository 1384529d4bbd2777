package meta

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file applies the operations that remove and restore a subscription. The operations are documented in meta.proto.
//
// A subscription may be removed by mistake, so there are two kinds of removal. They differ in what happens to the subscription's
// interest, which is the entry that makes routers store the messages of the subscription's address.
//
//   - A soft removal (the state Deleted) frees the name immediately. The subscription keeps its backlog and its interest for a
//     period, the undelete window, during which it can be restored.
//   - A permanent removal (the state Removing) releases the interest, and then deletes the record.

func (a *applyContext) expire(o *pb.MetaExpire) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State != Active {
		return outcome{code: codeNotFound}
	}
	deadline, expires := s.expiresAt(a.timeline)
	// Each attach raises the generation, s.Gen. For a shared subscription, o.Gen is the generation at which the shard found the
	// subscription unused. If the two differ, a link has attached since that check, so the subscription must not expire.
	attachedSinceCheck := s.Identity.Shared && o.Gen != s.Gen
	if !expires || attachedSinceCheck {
		return outcome{code: codeStale} // a link has attached
	}
	if a.time < deadline {
		// The entry's time decides, not the proposer's clock, so all replicas agree.
		return outcome{code: codeTooEarly}
	}
	if s.expiresOnlyIfEmpty(a.policy) {
		// This is a bound queue (a queue that a client has bound to an exchange) that may expire only if it is empty. A message
		// may have arrived since the leader checked, so mark the queue as retiring, which makes the shard check again and decide;
		// see lifecycle.retire.
		a.update(o.Id, func(s *Subscription) { s.Retiring = true })
		return outcome{}
	}
	a.startRemoving(o.Id, "expired: no link was attached within its terminus timeout or expires-after")
	return outcome{}
}

func (a *applyContext) remove(o *pb.MetaRemove) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State == Removing || (s.State == Deleted && o.UndeleteMs > 0) {
		// The subscription is already removed. A Deleted subscription passes this check only if o has no undelete window, in
		// which case o makes the removal permanent.
		return outcome{}
	}
	// A conditional removal fails if a link has attached since generation o.Gen. An o.Gen of 0 normally means no condition, but
	// with o.Unused it means that no link may ever have attached.
	conditional := o.Gen != 0 || o.Unused
	if conditional && o.Gen != s.Gen {
		return outcome{code: codeStale, gen: s.Gen}
	}
	if hasQueueName(s.Identity) {
		// A queue cannot be restored. Instead, UndeleteMs is the lifetime of its tombstone, a marker that makes routers reject
		// publishes to the address. If UndeleteMs is 0, an ordinary queue gets no tombstone. An exclusive queue's tombstone does
		// not depend on UndeleteMs, and lasts for exclusiveTombstone.
		a.addTombstone(s, o.UndeleteMs)
	}
	a.softDelete(o.Id, o.Reason, o.UndeleteMs)
	return outcome{gen: s.Gen, previous: s.attachedRouter()}
}

// softDelete frees a subscription's name, and keeps the subscription restorable for windowMS milliseconds. The removal is
// permanent instead in these cases:
//
//   - There is no window.
//   - The subscription is not active. A subscription that was never active has no backlog.
//   - The subscription is volatile (non-durable), or ends with its link anyway.
//   - The subscription is a queue. An address has only one queue, and the next publish creates the queue again.
func (a *applyContext) softDelete(id uint64, reason string, windowMS int64) {
	old := a.subs[id]
	restorable := old.State == Active && !hasQueueName(old.Identity) && !old.Identity.Volatile && !old.endsWithLink()
	if !restorable || windowMS <= 0 {
		a.startRemoving(id, reason)
		return
	}
	a.update(id, func(s *Subscription) {
		s.State = Deleted
		s.Reason = reason
		s.Deletion = deletion{a.time, a.time + windowMS}
		// Raising LimitsVersion makes meta send the limits to the shard again, and that update also carries the deletion.
		s.LimitsVersion = a.index
	})
}

// startRemoving moves a subscription to the state Removing, which frees the name immediately. A link that attaches with the name
// gets a new subscription.
func (a *applyContext) startRemoving(id uint64, reason string) {
	a.update(id, func(s *Subscription) {
		s.State = Removing
		s.Reason = reason
		s.Epoch = 0 // removeInterest sets Epoch if routers must acknowledge the removal
	})
}

func (a *applyContext) undelete(o *pb.MetaUndelete) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State != Deleted {
		return outcome{code: codeNotFound}
	}
	name := nameKeyOf(o.Identity)
	if id := cmp.Or(a.names[name], a.replacements[name]); id != 0 {
		return outcome{code: codeNameTaken, id: id}
	}
	a.update(o.Id, func(s *Subscription) {
		s.State = Active
		s.Reason = ""
		s.Deletion = deletion{}
		// An operator may have made the subscription shared (Revision.WasExclusive) after the leader built o.Identity. The
		// outdated identity must not undo that edit.
		s.Identity = proto.CloneOf(o.Identity)
		s.Identity.Shared = s.Identity.Shared || s.Revision.GetWasExclusive()
		// As in softDelete, the update of the limits tells the shard of the change.
		s.LimitsVersion = a.index
		s.DetachedAt = a.time
		s.DetachEvent = connectionClosed
		// The subscriber may not reattach soon, so turn off the expiry in the stored terminus (the link's AMQP source). The next
		// link that attaches sets a new terminus.
		s.Terminus = neverExpiring(s.Terminus)
	})
	return outcome{}
}

func (a *applyContext) purge(o *pb.MetaPurge) outcome {
	s := a.subs[o.Id]
	switch {
	case s == nil || s.State != Deleted:
		return outcome{code: codeNotFound}
	case o.EarlyReason == "" && a.time < s.Deletion.deadline(a.timeline):
		// Only a purge that states a reason may close the undelete window early.
		return outcome{code: codeTooEarly}
	}
	reason := s.Reason
	if o.EarlyReason != "" {
		reason += "; " + o.EarlyReason
	}
	a.startRemoving(o.Id, reason)
	return outcome{}
}

func (a *applyContext) retireQueue(o *pb.MetaRetireQueue) outcome {
	if s := a.subs[o.Id]; s == nil || s.State != Active || !s.Identity.Queue {
		return outcome{code: codeNotFound}
	}
	a.update(o.Id, func(s *Subscription) { s.Retiring = true })
	return outcome{}
}

func (a *applyContext) removeInterest(o *pb.MetaRemoveInterest) outcome {
	s := a.subs[o.Id]
	// Normally only a subscription in the state Removing loses its interest. An Active queue can too, in two cases:
	//
	//   - The policy no longer allows the queue.
	//   - Meta is retiring a declared queue, and routers must stop publishing before the shard checks whether the queue is idle.
	//     An auto-created queue keeps its interest during that check; see beginRetiring.
	if s == nil || (s.State != Removing && !(s.State == Active && s.Identity.Queue)) {
		return outcome{code: codeNotFound}
	}
	if !s.HasInterest {
		return outcome{}
	}
	epoch := s.Epoch
	for _, address := range s.interestAddresses() {
		epoch = max(epoch, a.releaseInterest(address, s))
	}
	a.update(o.Id, func(s *Subscription) {
		s.HasInterest = false
		s.Epoch = epoch
	})
	return outcome{}
}

// releaseInterest removes one subscription from the interest in an address or pattern, which undoes holdInterest. If routing
// changes, it returns the index of this log entry as the epoch, which routers acknowledge to show that they know of the change.
// Otherwise it returns 0.
func (a *applyContext) releaseInterest(address string, s *Subscription) (epoch uint64) {
	isQueue := s.Identity.Queue
	interest := a.interests[address]
	if interest.Count--; interest.Count == 0 {
		delete(a.interests, address)
	}
	if isQueue {
		if interest.Queues--; interest.Queues == 0 {
			interest.QueueSince = 0
		}
	}
	// Routing depends only on whether an address has an interest and whether the address is a queue. If neither changes, the
	// removal need not wait for the routers.
	wasLastQueue := isQueue && interest.Queues == 0
	if interest.Count == 0 || wasLastQueue {
		// A replay that was refused has never had a subscriber, so it says nothing about its address.
		hadSubscriber := s.Identity.Volatile && !isQueue && s.ActivatedIndex != 0
		a.logChange(interestChange{address: address, isTopic: hadSubscriber})
		epoch = a.index
	}
	a.changedInterests.add(address)
	return epoch
}

func (a *applyContext) finishRemoval(o *pb.MetaFinishRemoval) outcome {
	s := a.subs[o.Id]
	if s == nil {
		return outcome{}
	}
	if s.State != Removing || s.HasInterest {
		// The interest must be removed first. Without the record, no operation could decrement the interest's count.
		return outcome{code: codeNotFound}
	}
	a.removeFromIndexes(s)
	delete(a.subs, o.Id)
	a.changedSubs.add(o.Id)
	return outcome{}
}
