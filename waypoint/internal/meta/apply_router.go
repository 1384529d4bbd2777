package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// registerRouter adds a router, or readmits a router that was lost, meaning that its lease had expired. Links that were presumed
// detached when the router was lost count as attached again.
func (a *applyContext) registerRouter(router routerID) outcome {
	r := a.routers[router]
	if r == nil {
		r = &pb.MetaRouterRecord{MinVersion: pb.BaseVersion, Router: router.Router, Incarnation: router.Incarnation}
		a.routers[router] = r
	} else if r.LostIndex == 0 {
		return outcome{} // already registered
	}
	r.RegisteredIndex = a.index
	r.LostIndex = 0
	r.ChangedAt = a.time
	a.changedRouters.add(router)
	for _, id := range a.subscriptionsAt(router) {
		if a.subs[id].DetachEvent == routerLost {
			a.update(id, func(s *Subscription) { s.DetachedAt, s.DetachEvent = 0, 0 })
		}
	}
	return outcome{}
}

// expireLease marks a router as lost, and presumes that its links are detached.
func (a *applyContext) expireLease(router routerID) outcome {
	r := a.routers[router]
	if r == nil {
		return outcome{code: codeNotFound}
	}
	if r.LostIndex != 0 {
		return outcome{}
	}
	r.LostIndex = a.index
	r.ChangedAt = a.time
	a.changedRouters.add(router)
	for _, id := range a.subscriptionsAt(router) {
		if a.subs[id].DetachedAt == 0 {
			a.update(id, func(s *Subscription) { s.DetachedAt, s.DetachEvent = a.time, routerLost })
		}
	}
	return outcome{}
}

// subscriptionsAt lists the subscriptions whose latest link is or was on a router. It returns a copy, because applyContext.update
// modifies byLinkRouter while the caller iterates.
func (a *applyContext) subscriptionsAt(router routerID) []uint64 {
	return slices.Sorted(maps.Keys(a.byLinkRouter[router]))
}

func (a *applyContext) forgetRouter(router routerID) outcome {
	r := a.routers[router]
	if r == nil {
		return outcome{}
	}
	if r.LostIndex == 0 {
		// The router has registered again since the leader proposed this, and may hold a lease.
		return outcome{code: codeStale}
	}
	delete(a.routers, router)
	a.changedRouters.add(router)
	return outcome{}
}

// reportLoss applies a router's report after a partition. A router that is cut off from meta does not learn of new subscriptions,
// so it may accept publishes without storing them. The router counts these publishes, and reports the counts later.
//
// A subscription records a loss (the number of messages that it may have missed) for each such router. A loss is called unknown
// until the router's final report. The report is added to the losses of:
//
//   - subscriptions that became active while this router was lost, and so have an unknown loss;
//   - subscriptions whose address or pattern matches a reported address. These may have no loss yet, because the report may come
//     from a router that is not registered with meta: an edge router, or one that started during the partition;
//   - if some publishes were counted without their address (o.Other), subscriptions on every address that the router did not yet
//     know to be stored.
//
// A report cannot say whether a publish preceded a subscription, so a loss is an upper bound. For example, if a router reports 40
// publishes to orders.eu, a subscription on orders.* has lost at most 40 messages, even if 30 were published before the
// subscription existed. A router that crashed during the partition cannot give such a bound, so its report leaves an unknown
// loss, even where there was none before.
func (a *applyContext) reportLoss(o *pb.MetaReportLoss) outcome {
	router := routerOf(o)
	total := o.Other
	counts := make(map[string]uint64, len(o.Counts))
	for _, c := range o.Counts {
		total += c.Messages
		counts[c.Address] += c.Messages
	}
	// A final report turns this router's unknown losses into upper bounds. An incomplete report is not final: it comes from a
	// router that crashed during the partition, so the counts may be too low.
	final := !o.Incomplete
	if o.Period != 0 {
		// o.Period numbers the periods that a registered router has spent without a lease, so that a repeated report can be
		// detected. A report with period 0 skips these checks, because it comes from an edge or concerns an earlier incarnation
		// (run) of a router, for which meta may have no record.
		r := a.routers[router]
		if r == nil {
			return outcome{code: codeNotFound}
		}
		if o.Period <= r.LossPeriods {
			return outcome{code: codeStale} // a duplicate report
		}
		r.LossPeriods = o.Period
		r.LossMessages += total
		a.changedRouters.add(router)
		// A router that is lost again may be accepting more publishes without storing them, so the loss stays unknown.
		final = final && r.LostIndex == 0
	}
	a.header.LossMessages += total
	a.header.LossReports++
	a.headerChanged = true

	missed := map[uint64]uint64{} // missed messages, by subscription ID
	// A subscription that already has a loss from this router is updated even if no message was missed, so that the loss can
	// become known.
	for id := range a.byLossRouter[router] {
		missed[id] = o.Other
	}
	if o.Other > 0 {
		// The router counted these publishes without recording their addresses. It knew the stored addresses only up to o.Epoch,
		// so add the count to every subscription whose address became stored later.
		for address, interest := range a.interests {
			if interest.Since > o.Epoch {
				for id := range a.byAddress[address] {
					missed[id] = o.Other
				}
			}
		}
	}
	// The publishes that were counted by address count for the subscriptions on that address and on every matching pattern.
	var patterns model.PatternMap[string]
	for address := range a.byAddress {
		if len(counts) > 0 && model.IsPattern(address) {
			patterns.Set(address, address)
		}
	}
	for address, n := range counts {
		charged := map[uint64]struct{}{} // a set, so that a subscription with several matching addresses counts once
		charge := func(subscribed string) bool {
			maps.Copy(charged, a.byAddress[subscribed])
			return true
		}
		charge(address)
		patterns.Each(address, charge)
		for id := range charged {
			missed[id] += n
		}
	}
	for _, id := range slices.Sorted(maps.Keys(missed)) {
		// An incomplete report makes a loss unknown again, but only if the report also raises the count. rpc.PartitionLoss.Latest
		// decides which of two values of a subscription's loss is newer. At equal counts it picks the value with fewer unknown
		// losses, so its callers would discard the reopened loss as out of date.
		reopen := o.Incomplete && missed[id] > 0
		a.update(id, func(s *Subscription) {
			s.Losses = addLoss(s.Losses, router, min(missed[id], maxReportedLoss), final, reopen)
		})
	}
	return outcome{}
}

// ackLoss records how much of the partition loss a subscriber has acknowledged, capped at the loss that has been reported so far.
func (a *applyContext) ackLoss(o *pb.MetaAckLoss) outcome {
	s := a.subs[o.Id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	acked := s.AckedLoss.Latest(rpc.PartitionLoss{
		UpperBound: min(o.Loss.GetAtMost(), s.loss().UpperBound), PendingNodes: o.Loss.GetPendingNodes(),
	})
	if acked != s.AckedLoss {
		a.update(o.Id, func(s *Subscription) { s.AckedLoss = acked })
	}
	return outcome{}
}

// maxLosses bounds the length of Subscription.Losses. Beyond this length, the oldest known losses are merged into one entry
// without a router.
const maxLosses = 32

// These bounds keep false reports from overflowing a subscription's total loss, and from growing the subscription's record.
const (
	maxReportedLoss     = 1 << 36 // messages in one report
	maxUnknownPerRouter = 8       // unknown entries of one router in Subscription.Losses
)

// addLoss returns a copy of losses with a router's report added. If final is true, the router's loss becomes known. If reopen is
// true, the loss becomes unknown, regardless of final.
func addLoss(losses []routerLoss, router routerID, messages uint64, final, reopen bool) []routerLoss {
	losses = slices.Clone(losses)
	i := slices.IndexFunc(losses, func(l routerLoss) bool { return l.routerID == router })
	if i < 0 && reopen {
		// One unknown loss covers all crashed incarnations of a router, so that a crash loop does not grow the record.
		i = slices.IndexFunc(losses, func(l routerLoss) bool {
			return l.Router == router.Router && l.Incarnation < router.Incarnation && !l.Known
		})
	}
	if i < 0 && !final {
		// The report would add another unknown loss. If the router already has maxUnknownPerRouter unknown losses, add the report
		// to the oldest instead.
		var unknown []int
		for j, l := range losses {
			if l.Router == router.Router && !l.Known {
				unknown = append(unknown, j)
			}
		}
		if len(unknown) >= maxUnknownPerRouter {
			i = unknown[0]
		}
	}
	if i < 0 {
		i = len(losses)
		losses = append(losses, routerLoss{routerID: router})
	}
	losses[i].AtMost += messages
	losses[i].Known = (losses[i].Known || final) && !reopen
	// While the list is too long, merge the oldest known loss into the first entry, which has no router and holds the sum.
	// Unknown losses are not merged, because a router's later report must still find the router's entry.
	for len(losses) > maxLosses {
		oldest := slices.IndexFunc(losses, func(l routerLoss) bool { return l.Known && l.routerID != routerID{} })
		if oldest < 0 {
			return losses // only unknown losses remain
		}
		sum := losses[oldest].AtMost
		losses = slices.Delete(losses, oldest, oldest+1)
		if len(losses) > 0 && losses[0].routerID == (routerID{}) {
			losses[0].AtMost += sum
		} else {
			losses = slices.Insert(losses, 0, routerLoss{Known: true, AtMost: sum})
		}
	}
	return losses
}
