package meta

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// This file applies the operations that create and use a subscription. The operations are documented in meta.proto.
//
// A subscription may become active only when the routers store the messages for it, so a creation takes three log entries:
//
//  1. create adds the subscription's record.
//  2. addInterest adds an "interest" in the address, which tells routers to store the messages that are published there.
//  3. activate follows when the routers have acknowledged the epoch (the version of the set of interests) that includes it.
//
// Each attach of a link then increments Subscription.Gen, the generation. An operation that carries an older generation was
// proposed before the latest attach, and is refused as stale.

func (a *applyContext) create(o *pb.MetaCreate) outcome {
	name := nameKeyOf(o.Identity)
	current, taken := a.names[name]
	replacement, beingReplaced := a.replacements[name]
	switch {
	case beingReplaced:
		// Another subscription is already being created to replace the one that has this name, and only one replacement may be in
		// progress. The requester waits for that replacement and then decides again.
		return outcome{code: codeNameTaken, id: replacement}
	case taken && current != o.Replaces:
		return outcome{code: codeNameTaken, id: current}
	case !taken && o.Replaces != 0:
		return outcome{code: codeNotFound} // the subscription to replace is gone, so the leader must decide again
	case taken && a.subs[current].Gen != o.ReplacesGen:
		return outcome{code: codeStale} // a link has attached to the subscription to replace
	case taken && a.subs[current].Pending != nil:
		return outcome{code: codeStale} // an edit has begun, which may make the replacement unnecessary
	case a.created == maxCreatesPerEntry:
		// An ID consists of the entry's index and a counter (see subscriptionID), and this entry's counter is used up.
		return outcome{code: codeTooEarly}
	case a.policy.CheckStoredPattern(o.Address) != nil:
		return outcome{code: codeStale} // the policy has changed since the leader checked
	}
	id := subscriptionID(a.index, a.created)
	a.created++
	a.insert(id, o)
	return outcome{id: id}
}

// newSubscription returns the subscription that o creates, without the fields that depend on the log entry.
func newSubscription(o *pb.MetaCreate) *Subscription {
	return &Subscription{
		Identity: o.Identity, Address: o.Address, Selector: o.Selector, Terminus: o.Terminus,
		OperatorLimits: rpc.Limits(o.OperatorLimits), ClientLimits: rpc.Limits(o.ClientLimits), Limits: rpc.Limits(o.Limits),
		State: Creating, DetachEvent: connectionClosed,
		CreatedBy: o.CreatedBy, Creator: o.Creator, Start: o.Start, Replaces: o.Replaces, Revision: o.Revision,
	}
}

func (a *applyContext) insert(id uint64, o *pb.MetaCreate) {
	s := newSubscription(o)
	s.ID = id
	s.LimitsVersion = a.index
	s.CreatedAt = a.time
	s.DetachedAt = a.time
	a.subs[s.ID] = s
	a.addToIndexes(s)
	a.changedSubs.add(s.ID)
}

func (a *applyContext) addInterest(o *pb.MetaAddInterest) outcome {
	s := a.subs[o.Id]
	// addInterest has a second use. A retiring queue is one that meta will remove if the shard finds it unused. If the queue
	// turns out to be in use, addInterest returns it to service.
	if s == nil || (s.State != Creating && !s.isRetiring()) {
		return outcome{code: codeNotFound}
	}
	if s.Retiring {
		a.update(o.Id, func(s *Subscription) { s.Retiring = false })
	}
	if s.HasInterest {
		// The interest is already counted. Either the operation is a retry, or s is a retiring queue of a kind that keeps its
		// interest (see Subscription.Retiring).
		return outcome{}
	}
	var epoch uint64
	for _, address := range s.addresses() {
		epoch = max(epoch, a.holdInterest(address, s.Identity.Queue))
	}
	a.update(o.Id, func(s *Subscription) {
		s.HasInterest = true
		s.Epoch = epoch
		// Record which version of the limits the shard received when it started the cursor. ShardLimitsVersion never decreases,
		// and never exceeds LimitsVersion.
		s.ShardLimitsVersion = min(max(o.ShardLimitsVersion, s.ShardLimitsVersion), s.LimitsVersion)
	})
	return outcome{}
}

// holdInterest adds one subscription to the interest in an address or pattern, and creates the interest if necessary. It returns
// the epoch that routers must acknowledge before the subscription becomes active. For a queue, that is the epoch at which the
// address became a queue.
func (a *applyContext) holdInterest(address string, isQueue bool) (epoch uint64) {
	interest := a.interests[address]
	if interest == nil {
		interest = &pb.MetaInterestRecord{MinVersion: pb.BaseVersion, Since: a.index}
		a.interests[address] = interest
		a.logInterestChange(address)
	}
	interest.Count++
	// Routers need only have acknowledged the epoch at which the interest appeared. They have usually done so by the time a
	// second subscription to the address is created, which then need not wait.
	epoch = interest.Since
	if isQueue {
		if interest.Queues++; interest.Queues == 1 {
			interest.QueueSince = a.index
			if interest.Count > 1 {
				a.logInterestChange(address) // routers must learn that the address is now a queue
			}
		}
		epoch = interest.QueueSince
		a.deleteTombstone(address)
	}
	a.changedInterests.add(address)
	return epoch
}

func (a *applyContext) activate(o *pb.MetaActivate) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State.ended() || !s.HasInterest {
		return outcome{code: codeNotFound}
	}
	if s.State == Active {
		return outcome{}
	}
	old := a.subs[s.Replaces]
	hasOld := old != nil && !old.State.ended()
	if s.Identity.Bound && s.Replaces != 0 && !hasOld {
		// A client has given an ordinary queue its first binding to an exchange, so the bound queue s was created to replace that
		// queue. The ordinary queue has been deleted since the leader checked, so s must not take its place; see endUnboundQueue.
		return outcome{code: codeStale}
	}
	if hasOld {
		// The old subscription ends in the entry that activates the replacement, so the name always has an active subscription.
		a.softDelete(old.ID, "replaced: the same name was attached with another address or selector", o.UndeleteMs)
	}
	a.update(o.Id, func(s *Subscription) {
		s.State = Active
		s.ActivatedIndex = a.index
		s.Epoch = 0
		s.DetachedAt = a.time
		s.DetachEvent = connectionClosed
		// The activation has not waited for lost routers (those whose leases have expired), so the subscription may miss their
		// publishes (G2).
		s.Losses = a.unknownLosses()
	})
	return outcome{}
}

// unknownLosses returns one routerLoss for each lost router, because such a router may be accepting publishes without storing
// them. Each routerLoss says that an unknown number of messages may be missing. If a router has restarted and registered again,
// its earlier run is skipped. That process must be dead, because only one process can hold a data directory.
func (a *applyContext) unknownLosses() []routerLoss {
	var losses []routerLoss
	for id, r := range a.routers {
		if r.LostIndex != 0 && !a.supersededLocked(id) {
			losses = append(losses, routerLoss{routerID: id})
		}
	}
	slices.SortFunc(losses, func(x, y routerLoss) int { return compareRouters(x.routerID, y.routerID) })
	return losses
}

func (a *applyContext) attach(o *pb.MetaAttach) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State != Active {
		return outcome{code: codeNotFound}
	}
	if s.Identity.Shared && a.replacements[nameKeyOf(s.Identity)] != 0 {
		return outcome{code: codeStale} // the subscription was unused, and is being replaced
	}
	if o.AfterGen != nil && *o.AfterGen != s.Gen {
		return outcome{code: codeStale} // another link has attached since the leader decided; see takeover.go
	}
	a.update(o.Id, func(s *Subscription) {
		s.Gen++
		s.DetachedAt = 0
		s.DetachEvent = 0
		s.FirstDetachedAt = 0
		if o.Terminus != nil { // nil if the link specifies no lifetime
			s.Terminus = o.Terminus
		} else if s.Terminus.GetEndRequested() { // the subscription is evidently still wanted
			s.Terminus = proto.CloneOf(s.Terminus)
			s.Terminus.EndRequested = false
		}
		if s.Identity.Shared {
			return // only the shard knows the links of a shared subscription; see linkChecker
		}
		s.LinkRouter = routerOf(o)
		if r := a.routers[s.LinkRouter]; r == nil || r.LostIndex != 0 {
			// The link's router has no lease, so meta would not notice if that router died. Count the link as detached until the
			// router registers.
			s.DetachedAt = a.time
			s.DetachEvent = routerLost
		}
	})
	// a.update has changed a copy, so s still describes the previous link.
	return outcome{gen: s.Gen + 1, previous: s.attachedRouter()}
}

func (a *applyContext) detach(o *pb.MetaDetach) outcome {
	s := a.subs[o.Id]
	event := detachEvent(o.Event)
	switch {
	case s == nil || s.State == Removing || s.Identity.Shared:
		// The end of one link does not detach a shared subscription, which may have other links. setInUse records when the last
		// link has left.
		return outcome{code: codeNotFound}
	case o.Gen != s.Gen:
		// The report is about an earlier link, and must not start the expiry while a later link is current.
		return outcome{code: codeStale}
	case s.DetachedAt != 0 && event <= s.DetachEvent && s.DetachEvent != routerLost:
		// The report adds nothing. A detach has up to three events, in this order: the link ends, its session ends, its
		// connection ends. Meta has already recorded this event or a later one. routerLost is only meta's presumption, so any
		// report replaces it.
		return outcome{}
	}
	a.update(o.Id, func(s *Subscription) {
		if s.DetachEvent != routerLost {
			// This report may be a later event of the same detach, such as the end of the connection, and overwrites DetachedAt
			// below. expires-after counts from the end of the link, so keep that time in FirstDetachedAt.
			s.FirstDetachedAt = s.unlinkedSince()
		}
		s.DetachedAt = a.time
		s.DetachEvent = event
	})
	return outcome{}
}

func (a *applyContext) setInUse(o *pb.MetaSetInUse) outcome {
	switch s := a.subs[o.Id]; {
	case s == nil || s.State != Active || !s.Identity.Shared:
		return outcome{code: codeNotFound}
	case o.Gen != s.Gen:
		// A link has attached since the shard was polled, so the answer is out of date.
		return outcome{code: codeStale}
	case o.InUse:
		a.update(o.Id, func(s *Subscription) { s.DetachedAt, s.DetachEvent = 0, 0 })
	case s.DetachedAt == 0:
		// The shard reports that the last link has left. If a later poll reports the same, DetachedAt is already set, so the
		// expiry does not restart.
		a.update(o.Id, func(s *Subscription) { s.DetachedAt, s.DetachEvent = a.time, connectionClosed })
	}
	return outcome{}
}

func (a *applyContext) setLimits(o *pb.MetaSetLimits) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	a.update(o.Id, func(s *Subscription) {
		s.OperatorLimits, s.ClientLimits = rpc.Limits(o.OperatorLimits), rpc.Limits(o.ClientLimits)
		if limits := rpc.Limits(o.Limits); s.Limits != limits {
			s.Limits = limits
			s.LimitsVersion = a.index
		}
	})
	return outcome{}
}

func (a *applyContext) adjustLimits(o *pb.MetaAdjustLimits) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	if limits := rpc.Limits(o.Limits); s.Limits != limits {
		a.update(o.Id, func(s *Subscription) {
			s.Limits = limits
			s.LimitsVersion = a.index
		})
	}
	return outcome{}
}

func (a *applyContext) limitsApplied(o *pb.MetaLimitsApplied) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	if o.Version > s.ShardLimitsVersion {
		a.update(o.Id, func(s *Subscription) { s.ShardLimitsVersion = min(o.Version, s.LimitsVersion) })
	}
	return outcome{}
}
