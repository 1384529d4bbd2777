package forward

import (
	"cmp"
	"math"
	"math/bits"
	"slices"
)

// interestLeaving is what a router that is drained or stopping announces instead of its number of anycast consumers.
const interestLeaving = math.MaxUint32

// anycastInterest returns what a router announces for an anycast address with that many local consumers, at least one.
func anycastInterest(consumers int, leaving bool) uint64 {
	if leaving {
		return interestLeaving
	}
	// Rounding limits the updates while many consumers come or go. The count is exact up to 32, and then within a sixteenth.
	const significantBits = 5
	dropped := max(bits.Len(uint(consumers))-significantBits, 0)
	return uint64(consumers >> dropped << dropped)
}

// SetLeaving says whether this router is drained or stopping. Its consumers of balanced and closest addresses then get
// messages only while no router that stays has a consumer.
func (t *Table) SetLeaving(leaving bool) {
	var changed []*Address
	t.mu.Lock()
	t.leaving = leaving
	for _, a := range t.addresses {
		if a.Balancer() != nil && len(a.clients) > 0 {
			t.routeLocked(a)
			t.announceLocked(a)
			changed = append(changed, a)
		}
	}
	t.mu.Unlock()
	for _, a := range changed {
		a.notifyBalancer()
	}
}

// anycastRoutersLocked returns the other routers to which the messages of an anycast address may go, nearest first, and
// the value of Targets.LocalYields.
func (t *Table) anycastRoutersLocked(a *Address) (routers []string, localYields bool) {
	var staying, leaving []string
	for _, node := range a.remote.all() {
		switch {
		case t.queueLocked(node) == nil || !t.guard.Grant(node).AllowsAddress(a.Name):
			// The router has no queue, or no grant for the address. It must not count as one that stays.
		case a.remoteConsumers[node] == interestLeaving:
			leaving = append(leaving, node)
		default:
			staying = append(staying, node)
		}
	}
	// The consumers at leaving routers get messages only if no router that stays has one, including this router.
	routers = staying
	if localStays := len(a.clients) > 0 && !t.leaving; len(staying) == 0 && !localStays {
		routers = leaving
	}
	slices.SortStableFunc(routers, func(a, b string) int { return cmp.Compare(t.peers.Cost(a), t.peers.Cost(b)) })
	return routers, t.leaving && len(staying) > 0
}

func (t *Table) locationsLocked(a *Address, all []*SendQueue) []Location {
	locations := make([]Location, len(all))
	for i, q := range all {
		locations[i] = Location{Cost: t.peers.Cost(q.Node), Consumers: 1}
		if n := a.remoteConsumers[q.Node]; n > 1 && n < interestLeaving {
			locations[i].Consumers = int(min(n, math.MaxInt32))
		}
	}
	return locations
}
