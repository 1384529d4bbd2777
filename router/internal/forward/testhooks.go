package forward

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// This file exposes internal state to the tests of package router, which drive whole routers. Product code must not use it.

// TestHooks inspects and manipulates a Forwarder.
type TestHooks struct{ f *Forwarder }

// Testing returns the hooks of f.
func (f *Forwarder) Testing() TestHooks { return TestHooks{f} }

// SetAllowanceSpent uses up or renews the work that shared goroutines do for a user's subscribers in this tick.
func (h TestHooks) SetAllowanceSpent(user string, spent bool) {
	h.f.Table.mu.Lock()
	defer h.f.Table.mu.Unlock()
	var work time.Duration
	if spent {
		work = sharedAllowance
	}
	h.f.Table.users[user].meter.shared.Store(int64(work))
}

// ExpireCopies applies the timeouts of send queues as of now.
func (h TestHooks) ExpireCopies(now time.Time) { h.f.expireCopies(now) }

// IncomingStreams returns the number of large messages that are arriving from clients.
func (h TestHooks) IncomingStreams() int {
	h.f.incoming.mu.Lock()
	defer h.f.incoming.mu.Unlock()
	return len(h.f.incoming.all)
}

// PublisherState is a snapshot of a publisher.
type PublisherState struct {
	Link     *endpoint.Receiver
	Withheld uint32
	Pressure store.PressureLevel
}

// Publishers returns a snapshot of each publisher.
func (h TestHooks) Publishers() (list []PublisherState) {
	for _, p := range h.f.publishers.List() {
		p.mu.Lock()
		list = append(list, PublisherState{Link: p.link, Withheld: p.withheld, Pressure: p.pressure.Level})
		p.mu.Unlock()
	}
	return list
}

// AddressState is a snapshot of an address.
type AddressState struct {
	// Destinations counts the send queues and the reachable routers that a message would go to.
	Destinations int
	// Remote is true if messages leave this router.
	Remote bool
	// Patterns counts the matching patterns with local consumers.
	Patterns int
}

// Address returns a snapshot of an address, which is zero if the address is not in use.
func (h TestHooks) Address(name string) AddressState {
	t := h.f.Table
	a := t.Find(name)
	if a == nil {
		return AddressState{}
	}
	targets := a.Targets()
	t.mu.Lock()
	defer t.mu.Unlock()
	fanout := targets.audience.fanout(endpoint.PriorityNormal)
	return AddressState{
		Destinations: len(targets.Queues) + len(targets.audience.all()) - fanout.unreachable - len(fanout.held),
		Remote:       targets.audience != nil || targets.hasRemote(),
		Patterns:     len(targets.patterns),
	}
}

// Addresses returns the names of the addresses in use.
func (h TestHooks) Addresses() []string {
	h.f.Table.mu.Lock()
	defer h.f.Table.mu.Unlock()
	return slices.Collect(maps.Keys(h.f.Table.addresses))
}

// Matches returns the number of addresses that hold matches of patterns, and the number of audiences.
func (h TestHooks) Matches() (addresses, audiences int) {
	h.f.Table.mu.Lock()
	defer h.f.Table.mu.Unlock()
	return len(h.f.Table.wildcards.matched), len(h.f.Table.audiences)
}

// PeerQueue returns the table's send queue to a router, or nil.
func (h TestHooks) PeerQueue(node string) *SendQueue {
	h.f.Table.mu.Lock()
	defer h.f.Table.mu.Unlock()
	return h.f.Table.queues[node]
}

// SetFlushTimeout overrides FlushTimeout for path switches.
func (h TestHooks) SetFlushTimeout(d time.Duration) {
	h.f.Table.mu.Lock()
	defer h.f.Table.mu.Unlock()
	h.f.Table.flushTimeout = d
}

// PathLock returns the lock that is held while paths change.
func (h TestHooks) PathLock() sync.Locker { return &h.f.Table.pathMu }

// TemporaryState is a snapshot of a temporary address.
type TemporaryState struct {
	Links         int // local links
	CreatorLinked bool
	// Nodes holds the routers that have links, and since when that is unconfirmed.
	Nodes map[string]time.Time
}

// Temporaries returns a snapshot of each temporary address that this router tracks.
func (h TestHooks) Temporaries() map[string]*TemporaryState {
	t := h.f.Temporaries
	t.mu.Lock()
	defer t.mu.Unlock()
	all := map[string]*TemporaryState{}
	for name, x := range t.all {
		_, linked := x.links[x.creator]
		all[name] = &TemporaryState{Links: len(x.links), CreatorLinked: linked, Nodes: maps.Clone(x.nodes)}
	}
	return all
}

// TestingLen returns the number of open links.
func (l *StreamLinks) TestingLen() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.all)
}
