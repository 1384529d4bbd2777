package forward

import (
	"math"
	"slices"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/model"
)

// Wildcard subscribers.
//
// A pattern is an entry of the Table like any address: it has local consumers and interested routers, and is announced by
// its name. Nothing is published to it. Instead, the Targets of an address refer to the patterns that match
// it, and their audience is the union of all, so a router gets one copy however many of its patterns match (G5).
//
// Patterns are matched lazily. A change to any pattern only increments a version, and Address.Targets matches again when
// it finds its snapshot older than that. Updating the matching addresses at once would cost each attach a time proportional
// to the number of addresses. Matching again takes Table.mu only if the result changes what the address holds, so a
// client that keeps attaching and detaching does not hold up the publishers of other addresses.

// neverStale is the version of Targets that do not depend on patterns.
const neverStale = math.MaxUint64

// maxCachedMatches bounds the patterns that an address remembers, or memory would grow with addresses times patterns. An
// address with more is matched for each message, which costs less than the copies for them.
const maxCachedMatches = 16

// wildcards indexes the patterns of a Table. Table.mu guards it, but version needs no lock, and see Table.indexMu.
type wildcards struct {
	version  atomic.Uint64 // incremented when the matches of any address may have changed
	patterns model.PatternMap[*Address]
	// matchable reports whether patterns may match an address, which the policy decides.
	matchable func(address string) bool

	matched map[*Address][2]*audience // the addresses that a pattern matches, with the audiences that they hold
	swept   uint64                    // the version at the last sweepMatches
}

// invalidate makes all addresses match again before their next message.
func (w *wildcards) invalidate() {
	if w.patterns.Len() > 0 {
		w.version.Add(1)
	}
}

// match returns the patterns that match an address, appended to found.
func (t *Table) match(found []*Address, address string) []*Address {
	w := &t.wildcards
	t.indexMu.RLock()
	w.patterns.Each(address, func(p *Address) bool {
		found = append(found, p)
		return true
	})
	t.indexMu.RUnlock()
	// An empty address is a flush marker's. The policy is asked only after a match, which spares most addresses the
	// cost.
	if len(found) > 0 && (address == "" || model.IsPattern(address) || !w.matchable(address)) {
		return nil
	}
	return found
}

// changesMatches reports whether the addresses that a pattern matches must learn of its new targets. They read its
// consumers for each message, so only the first and the last one matter. old is nil for a new pattern, which has none.
func changesMatches(old, next *Targets) bool {
	if old == nil {
		return false
	}
	return old.audience != next.audience || (len(old.Queues) == 0) != (len(next.Queues) == 0)
}

// matches is what the patterns contribute to the targets of an address.
type matches struct {
	version uint64
	local   []*Address // the patterns with local consumers
	nodes   []string   // the routers that are interested in any pattern; sorted
}

func (m *matches) empty() bool { return len(m.local) == 0 && len(m.nodes) == 0 }

func (t *Table) matchesOf(address string) matches {
	m := matches{version: t.wildcards.version.Load()} // first, so that a concurrent change leaves the result stale
	for _, p := range t.match(make([]*Address, 0, 8), address) {
		targets := p.targets.Load()
		if len(targets.Queues) > 0 {
			m.local = append(m.local, p)
		}
		for _, node := range targets.audience.all() {
			// Another router's pattern counts only if that router's grant covers it (G13).
			if i, known := slices.BinarySearch(m.nodes, node); !known && t.guard.Grant(node).AllowsAddress(p.Name) {
				m.nodes = slices.Insert(m.nodes, i, node)
			}
		}
	}
	return m
}

// rematch brings the targets of an address up to date with the patterns, and returns them.
func (t *Table) rematch(a *Address) *Targets {
	m := t.matchesOf(a.Name)
	old := a.targets.Load()
	if !old.holdsAudiencesFor(&m) {
		old = t.holdAudiences(a, &m)
	}
	if old.version == neverStale { // it has just become an anycast address
		return old
	}
	// Targets are immutable, so the result is a copy.
	next := *old
	next.version = m.version
	next.patterns = m.local
	if old.forQueue != nil {
		next.forQueue = &Targets{patterns: m.local, audience: old.forQueue.audience}
	}
	if len(m.local) <= maxCachedMatches {
		a.targets.CompareAndSwap(old, &next) // after a concurrent change, the next message matches again
	}
	return &next
}

// holdsAudiencesFor reports whether holdAudiences would change nothing.
func (t *Targets) holdsAudiencesFor(m *matches) bool {
	if t.forQueue == nil {
		return m.empty()
	}
	return !m.empty() && slices.Equal(t.forQueue.audience.all(), m.nodes)
}

// holdAudiences gives an address the audiences that its matches need. It returns the new targets, which are still stale.
func (t *Table) holdAudiences(a *Address, m *matches) *Targets {
	t.mu.Lock()
	defer t.mu.Unlock()
	old := a.targets.Load()
	if a.refs == 0 {
		// It has left the table, and must hold nothing. An inbound copy that found it needs only the local patterns.
		return &Targets{forQueue: noTargets}
	}
	if old.version == neverStale {
		return old
	}
	targets := &Targets{Queues: old.Queues, groups: old.groups, routers: old.routers, audience: a.remote}
	// The new audiences are acquired before the old ones are released, so that an unchanged one is not computed again.
	var held [2]*audience
	if len(m.nodes) > 0 {
		held = [2]*audience{t.acquireAudienceLocked(m.nodes), t.acquireAudienceLocked(slices.Concat(m.nodes, a.remote.all()))}
		targets.audience = held[1]
	}
	t.unmatchLocked(a)
	if !m.empty() {
		targets.forQueue = &Targets{audience: held[0]}
		t.wildcards.matched[a] = held
	}
	a.targets.Store(targets)
	return targets
}

// unmatchLocked releases what an address holds because of matching patterns.
func (t *Table) unmatchLocked(a *Address) {
	if held, ok := t.wildcards.matched[a]; ok {
		t.releaseAudienceLocked(held[0])
		t.releaseAudienceLocked(held[1])
		delete(t.wildcards.matched, a)
	}
}

// sweepMatches discards stale matches, so that an idle address does not keep former patterns in memory.
func (t *Table) sweepMatches() {
	t.mu.Lock()
	defer t.mu.Unlock()
	w := &t.wildcards
	version := w.version.Load()
	if w.swept == version {
		return
	}
	w.swept = version
	for a := range w.matched {
		if a.targets.Load().version < version {
			t.routeLocked(a)
		}
	}
}

// matchLocal returns the local wildcard subscribers of an address that need not be in the table, or nil if there are none.
// Its cost depends on the shapes of the patterns, and not on their number.
func (t *Table) matchLocal(address string) *Targets {
	if t.wildcards.version.Load() == 0 { // there has never been a pattern
		return nil
	}
	local := t.matchesOf(address).local
	if len(local) == 0 {
		return nil
	}
	return &Targets{patterns: local}
}

// HasWildcardConsumers reports whether a local consumer's pattern matches an address.
func (t *Table) HasWildcardConsumers(address string) bool { return t.matchLocal(address) != nil }

// offerToWildcardEdges gives a copy to each edge that has a matching pattern. An edge gets one for all its patterns, and
// none if it is among t.Queues.
func (t *Targets) offerToWildcardEdges(d *Delivery, b *endpoint.Batch) {
	// An edge can appear twice only under two patterns, or under a pattern and the address itself.
	overlap := len(t.patterns) > 1 || t.hasRemote()
	served := map[*SendQueue]bool{}
	for _, q := range t.routers {
		served[q] = true
	}
	for _, p := range t.patterns {
		for _, q := range p.targets.Load().routers {
			if overlap {
				if served[q] {
					continue
				}
				served[q] = true
			}
			if q != d.routing.exclude {
				q.offerLastHop(d, b)
			}
		}
	}
}
