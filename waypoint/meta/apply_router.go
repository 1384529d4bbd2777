package meta

import (
	"maps"
	"slices"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// register makes a router's incarnation known, or takes back that its lease has run out: it may get one again. Links that
// were taken as gone with it are there again.
func (o *register) apply(a *applyContext) outcome {
	r := a.routers[o.holder]
	if r == nil {
		r = &Router{Name: o.holder.Router, Boot: o.holder.Incarnation}
	}
	if r.Registered != 0 && r.Lost == 0 {
		return outcome{}
	}
	back := *r
	back.Registered, back.Lost, back.Seen = a.index, 0, a.time
	a.routers[o.holder] = &back
	a.touchRouter(o.holder)
	for _, id := range a.heldBy(o.holder) {
		if s := a.subs[id]; s.DetachEvent == routerLost {
			a.change(id, func(s *Subscription) { s.DetachedAt, s.DetachEvent = 0, 0 })
		}
	}
	return outcome{}
}

// lost says that a router's lease has run out. From here on subscriptions become active without it.
func (o *lost) apply(a *applyContext) outcome {
	r := a.routers[o.holder]
	if r == nil {
		return outcome{code: codeNotFound}
	}
	if r.Lost != 0 {
		return outcome{}
	}
	gone := *r
	gone.Lost, gone.Seen = a.index, a.time
	a.routers[o.holder] = &gone
	a.touchRouter(o.holder)
	for _, id := range a.heldBy(o.holder) {
		if s := a.subs[id]; s.DetachedAt == 0 {
			a.change(id, func(s *Subscription) { s.DetachedAt, s.DetachEvent = a.time, routerLost })
		}
	}
	return outcome{}
}

// heldBy lists the subscriptions whose newest link is or was at a router. The order matters to nobody but the reader of a
// test: every replica must do the same, not in the same order.
func (a *applyContext) heldBy(h routerID) []uint64 {
	return slices.Sorted(maps.Keys(a.byLinkRouter[h]))
}

// forget drops an incarnation that has been lost for long. What it would still report stays unknown.
func (o *forget) apply(a *applyContext) outcome {
	r := a.routers[o.holder]
	if r == nil {
		return outcome{}
	}
	if r.Lost == 0 {
		return outcome{code: codeStale}
	}
	delete(a.routers, o.holder)
	a.touchRouter(o.holder)
	return outcome{}
}

// apply adds a router's report of the publishes that it did not store during a partition to the gaps of these
// subscriptions:
//
//   - those that became active without this router, whose gap was unknown until now;
//   - those on a reported address, because meta does not know edges or routers that started during the partition;
//   - if some publishes were counted without their address, those on every address that the router did not know.
//
// A report cannot say whether a publish preceded a subscription, so a gap is an upper bound.
func (o *isolated) apply(a *applyContext) outcome {
	all, counts := o.other, make(map[string]uint64, len(o.counts))
	for _, c := range o.counts {
		all += c.Messages
		counts[c.Address] += c.Messages
	}
	final := !o.incomplete
	if o.period != 0 {
		r := a.routers[o.holder]
		if r == nil {
			return outcome{code: codeNotFound}
		}
		if o.period <= r.Periods {
			return outcome{code: codeStale} // told before
		}
		told := *r
		told.Periods = o.period
		told.Messages += all
		a.routers[o.holder] = &told
		a.touchRouter(o.holder)
		final = final && told.Lost == 0
	}
	a.header.isolated += all
	a.header.reports++
	a.headerChanged = true

	missed := map[uint64]uint64{} // messages by subscription
	for id := range a.byLossRouter[o.holder] {
		missed[id] = o.other
	}
	if o.other > 0 {
		for address, c := range a.interests {
			if c.Appeared > o.epoch {
				for id := range a.byAddress[address] {
					missed[id] = o.other
				}
			}
		}
	}
	for address, n := range counts {
		for id := range a.byAddress[address] {
			missed[id] += n
		}
	}
	for _, id := range slices.Sorted(maps.Keys(missed)) {
		// An incomplete report makes a gap unknown again. It also raises the count, which is how peer.Missed.Later
		// recognizes the newer state.
		reopen := o.incomplete && missed[id] > 0
		a.change(id, func(s *Subscription) { s.Losses = addGap(s.Losses, o.holder, missed[id], final, reopen) })
	}
	return outcome{}
}

// heard keeps what a subscriber knows of what it has missed. Of what it can't know yet nothing is taken as heard.
func (o *heard) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State == Removing {
		return outcome{code: codeNotFound}
	}
	now := s.loss()
	known := s.AckedLoss.Max(rpc.PartitionLoss{AtMost: min(o.missed.AtMost, now.AtMost), Unknown: o.missed.Unknown})
	if known != s.AckedLoss {
		a.change(o.id, func(s *Subscription) { s.AckedLoss = known })
	}
	return outcome{}
}

// maxLosses bounds the routers that a subscription remembers one by one. What older ones have reported is added up, without a
// name.
const maxLosses = 32

// addGap adds a router's report to a subscription's gaps. A final report makes the router's gap known; reopen makes it
// unknown.
func addGap(gaps []routerLoss, h routerID, messages uint64, final, reopen bool) []routerLoss {
	gaps = slices.Clone(gaps)
	i := slices.IndexFunc(gaps, func(g routerLoss) bool { return g.routerID == h })
	if i < 0 && reopen {
		// One unknown gap covers all crashed incarnations of a router, so that a crash loop does not grow the record.
		i = slices.IndexFunc(gaps, func(g routerLoss) bool { return g.Router == h.Router && g.Incarnation < h.Incarnation && !g.Known })
	}
	if i < 0 {
		i, gaps = len(gaps), append(gaps, routerLoss{routerID: h})
	}
	gaps[i].AtMost += messages
	gaps[i].Known = (gaps[i].Known || final) && !reopen
	for len(gaps) > maxLosses {
		first := slices.IndexFunc(gaps, func(g routerLoss) bool { return g.Known && g.routerID != routerID{} })
		if first < 0 {
			return gaps // all are still cut off: their number is that of the cluster's routers
		}
		sum := gaps[first].AtMost
		gaps = slices.Delete(gaps, first, first+1)
		if len(gaps) > 0 && gaps[0].routerID == (routerID{}) {
			gaps[0].AtMost += sum
		} else {
			gaps = slices.Insert(gaps, 0, routerLoss{Known: true, AtMost: sum})
		}
	}
	return gaps
}
