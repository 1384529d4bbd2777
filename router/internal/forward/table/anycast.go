package table

import (
	"cmp"
	"math"
	"math/bits"
	"slices"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
)

// Balancer gives each message of an anycast address to one consumer, without storing the message: to the least busy consumer if
// the address's distribution is balanced, or to the nearest if it is closest. Package anycast implements Balancer. Callers hold
// no lock.
type Balancer interface {
	// Distribution returns Closest or Balanced. It takes no lock.
	Distribution() store.Distribution

	// Offer takes a message from a local publisher. The balancer takes over the caller's duty to call d.Distributed or d.Refuse.
	Offer(d *delivery.Delivery, b *endpoint.Batch)
	// OfferRemote is like Offer for a message from another router, which goes to a local consumer only.
	OfferRemote(node string, d *delivery.Delivery, b *endpoint.Batch)
	// Discard removes d if d still waits for a consumer.
	Discard(d *delivery.Delivery, b *endpoint.Batch)

	// ConsumerLeft reports that a local consumer has detached. A call of ConsumersChanged follows.
	ConsumerLeft(*subscriber.Subscriber)
	// ConsumersChanged reports that a consumer has attached or detached.
	ConsumersChanged()
	// Watch adds or removes a publisher whose credit the balancer updates when the consumers change.
	Watch(p Publisher, on bool)
	// Close is called when the balancer is replaced because the address's distribution has changed. The waiting messages get the
	// outcome released.
	Close()
}

// Publisher is a link whose credit depends on whether an anycast address has consumers.
type Publisher interface{ UpdateCredit() }

// Location describes the anycast consumers at one router.
type Location struct {
	Cost      int // cost of the path to the router
	Consumers int // approximate number
}

// Balancer returns the balancer of an anycast address, or nil. a may be nil.
func (a *Address) Balancer() Balancer {
	if a == nil {
		return nil
	}
	return a.exact.Load().balancer
}

// HasConsumers reports whether a client, an edge or a reachable router consumes from an anycast address.
func (a *Address) HasConsumers() bool {
	targets := a.exact.Load()
	return targets.hasLocal() || len(targets.Peers) > 0
}

// notifyBalancer reports a change of consumers. Table.mu must not be held.
func (a *Address) notifyBalancer() {
	if x := a.Balancer(); x != nil {
		x.ConsumersChanged()
	}
}

// Redistribute replaces the balancers of the addresses whose distribution has changed, and reports whether any address changed.
func (t *Table) Redistribute() (changed bool) {
	var replaced []Balancer
	t.mu.Lock()
	// Wildcard subscriptions must not match anycast addresses, so a change of distribution makes the cached wildcard matches
	// outdated. Always invalidate the cache: an edge router has no balancers, so the loop below would detect no change there.
	t.wildcards.invalidate()
	for _, a := range t.addresses {
		before := a.Balancer()
		if a.TempOwner != "" || a.pattern {
			continue
		}
		after := t.hooks.NewBalancer(a)
		unchanged := (before == nil) == (after == nil) && (before == nil || before.Distribution() == after.Distribution())
		if unchanged {
			continue
		}
		a.balancer = after
		t.consumersChangedLocked(a)
		changed = true
		if before != nil {
			replaced = append(replaced, before)
		}
	}
	t.mu.Unlock()
	for _, x := range replaced {
		x.Close()
	}
	return changed
}

// Each router announces to the network how many consumers it has for an anycast address. interestLeaving is announced instead of
// that number by a router that is drained or stopping.
const interestLeaving = math.MaxUint32

// anycastInterest returns the value that a router announces for an anycast address. consumers is the number of local consumers,
// and must be at least 1.
func anycastInterest(consumers int, leaving bool) uint64 {
	if leaving {
		return interestLeaving
	}
	// Rounding down limits the announcements while many consumers attach or detach. The count is exact up to 32, and then within
	// a sixteenth: 100 to 103 consumers are all announced as 100.
	const significantBits = 5
	dropped := max(bits.Len(uint(consumers))-significantBits, 0)
	return uint64(consumers >> dropped << dropped)
}

// SetLeaving sets whether this router is leaving, that is, drained or stopping. A leaving router's consumers of balanced and
// closest addresses get messages only if all routers with consumers are leaving.
func (t *Table) SetLeaving(leaving bool) {
	var changed []*Address
	t.mu.Lock()
	t.leaving = leaving
	for _, a := range t.addresses {
		if a.Balancer() != nil && a.localConsumers() > 0 {
			t.consumersChangedLocked(a)
			changed = append(changed, a)
		}
	}
	t.mu.Unlock()
	for _, a := range changed {
		a.notifyBalancer()
	}
}

// routeAnycastLocked adds the other routers to which the messages of an anycast address may go.
func (t *Table) routeAnycastLocked(a *Address, targets *Targets) {
	var staying, leaving []*neighbor.Link
	for _, link := range t.interestedPeers(a) {
		if a.remoteConsumers[link.Node] == interestLeaving {
			leaving = append(leaving, link)
		} else {
			staying = append(staying, link)
		}
	}
	// Consumers at leaving routers get messages only if no staying router, including this router, has a consumer.
	targets.Peers = staying
	targets.SkipLocal = t.leaving && len(staying) > 0
	if localStays := a.localConsumers() > 0 && !t.leaving; len(staying) == 0 && !localStays {
		targets.Peers = leaving
	}
	cost := t.cfg.Paths.Cost
	slices.SortStableFunc(targets.Peers, func(a, b *neighbor.Link) int { return cmp.Compare(cost(a.Node), cost(b.Node)) })
	for _, link := range targets.Peers {
		location := Location{Cost: cost(link.Node), Consumers: 1}
		if n := a.remoteConsumers[link.Node]; n > 1 && n < interestLeaving {
			location.Consumers = int(min(n, math.MaxInt32))
		}
		targets.Locations = append(targets.Locations, location)
	}
}
