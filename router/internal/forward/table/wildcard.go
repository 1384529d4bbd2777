package table

import (
	"slices"
	"sync/atomic"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// This file routes messages to receivers that subscribe with a wildcard pattern, such as orders.*.
//
// A pattern is an entry of the Table like any address: a pattern has local consumers, and is announced by name to the other
// routers. Nothing is published to a pattern. Instead, the Targets of an address (a snapshot of where its messages go) refer to
// the matching patterns. A message's audience (the other routers that get a copy) is the union of the routers that have consumers
// of the address or of these patterns. So a router that has consumers of both orders.* and orders.# gets one copy of a message to
// orders.eu (G5).
//
// Patterns are matched lazily. A change to any pattern only increments wildcards.version, and Address.Targets matches again when
// the address's snapshot has an older version. Updating the matching addresses at once would make each attach take time
// proportional to the number of addresses. Matching does not take Table.mu, so a client that keeps attaching and detaching does
// not delay the publishers of other addresses.

// maxCachedMatches bounds the matching patterns that an address caches. Without a bound, the caches could hold every pair of
// address and pattern. An address with more matches is matched again for each message, which costs less than making so many
// copies.
const maxCachedMatches = 16

// wildcards indexes the patterns of a Table.
type wildcards struct {
	version  atomic.Uint64              // incremented when the matches of any address may have changed; 0 before the first pattern
	patterns model.PatternMap[*Address] // read under Table.indexMu; written under both Table.mu and indexMu
	matched  syncutil.Set[*Address]     // the addresses that have cached a matching pattern
	swept    uint64                     // the version at the last sweep; guarded by Table.mu
}

// invalidate makes all addresses match again before their next message.
func (w *wildcards) invalidate() {
	if w.patterns.Len() > 0 {
		w.version.Add(1)
	}
}

// sweep discards the cached matches after a change, so that an idle address does not keep deleted patterns in memory.
func (w *wildcards) sweep() {
	version := w.version.Load()
	if w.swept == version {
		return
	}
	w.swept = version
	for _, a := range w.matched.List() {
		w.matched.Remove(a)
		a.matched.Store(nil)
	}
}

// matches is what the patterns contribute to the targets of an address.
type matches struct {
	version  uint64
	exact    *Targets           // the address's own targets (Address.exact) at the time of matching
	patterns []*Address         // the matching patterns with local consumers
	audience multicast.Audience // the routers that are interested in any matching pattern
}

func (t *Targets) patterns() []*Address {
	if t.matches == nil {
		return nil
	}
	return t.matches.patterns
}

// HasWildcards reports whether the pattern of a receiver at any router matches the address.
func (t *Targets) HasWildcards() bool {
	return t.matches != nil && (len(t.matches.patterns) > 0 || !t.matches.audience.IsEmpty())
}

// Audience returns the other routers to which messages are multicast.
func (t *Targets) Audience() multicast.Audience { return t.audience }

// Targets returns the current targets. It takes no lock unless the patterns must be matched again.
func (a *Address) Targets() *Targets {
	w := &a.table.wildcards
	exact := a.exact.Load()
	version := w.version.Load()
	// Patterns match neither other patterns nor anycast or temporary addresses.
	if version == 0 || a.pattern || a.IsTemporary() || exact.balancer != nil {
		return exact
	}
	if t := a.matched.Load(); t != nil && t.matches.exact == exact && t.matches.version == version {
		return t
	}
	t := a.table.withMatches(a.Name, exact)
	if len(t.patterns()) <= maxCachedMatches {
		a.matched.Store(t)
		if t.HasWildcards() {
			w.matched.Add(a)
		}
	}
	return t
}

// withMatches adds the matching patterns to an address's exact targets. The cost depends on how many distinct shapes (lengths and
// wildcard positions) the patterns have, and not on the number of patterns.
func (t *Table) withMatches(address string, exact *Targets) *Targets {
	// Read the version before matching. If a pattern changes meanwhile, the result then carries the old version, and
	// Address.Targets matches again.
	m := &matches{exact: exact, version: t.wildcards.version.Load()}
	var nodes []string
	avoidsBundles := exact.avoidsBundles
	for _, p := range t.match(make([]*Address, 0, 8), address) {
		targets := p.exact.Load()
		avoidsBundles = avoidsBundles || targets.avoidsBundles
		if targets.hasLocal() {
			m.patterns = append(m.patterns, p)
		}
		for _, node := range targets.audience.Nodes() {
			// Another router's pattern counts only if that router's permissions (its auth.Grant) cover the pattern (G13).
			if i, known := slices.BinarySearch(nodes, node); !known && t.cfg.Guard.Grant(node).AllowsAddress(p.Name) {
				nodes = slices.Insert(nodes, i, node)
			}
		}
	}
	targets := *exact
	targets.matches = m
	targets.avoidsBundles = avoidsBundles
	if len(nodes) > 0 {
		m.audience = multicast.AudienceOf(nodes)
		targets.audience = multicast.AudienceOf(append(nodes, exact.audience.Nodes()...))
	}
	return &targets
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
	// Discard the matches if the address is empty (a flush marker, which routers exchange internally), is itself a pattern, or is
	// hidden from patterns by the policy. These checks come after the matching, so that the many addresses without a match skip
	// the policy lookup.
	if len(found) > 0 && (address == "" || model.IsPattern(address) || !t.hooks.IsMatchable(address)) {
		return nil
	}
	return found
}

// changesMatches reports whether a change to a pattern's targets invalidates the addresses' cached matches. The caches record
// only whether a pattern has local consumers, and not which, so a second local consumer invalidates nothing. old is nil for a new
// pattern, which has no consumers yet.
func changesMatches(old, next *Targets) bool {
	if old == nil {
		return false
	}
	return old.audience != next.audience || old.hasLocal() != next.hasLocal() || old.avoidsBundles != next.avoidsBundles
}

// HasWildcardConsumers reports whether a local consumer's pattern matches an address.
func (t *Table) HasWildcardConsumers(address string) bool {
	return slices.ContainsFunc(t.match(nil, address), func(p *Address) bool { return p.exact.Load().hasLocal() })
}
