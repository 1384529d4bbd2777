package table

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/internal/forward/delivery"
	"github.com/posthouse/posthouse/router/internal/forward/multicast"
	"github.com/posthouse/posthouse/router/internal/forward/neighbor"
	"github.com/posthouse/posthouse/router/internal/forward/subscriber"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/syncutil"
)

// Config configures a table. All fields are required.
type Config struct {
	Node string // this router
	// AddressMemory bounds, in bytes, the memory for the network's interest: the addresses and patterns for which any router has
	// consumers (interest.go).
	AddressMemory int64
	Paths         *multicast.Paths
	Subscribers   *subscriber.Set
	Guard         *auth.Guard
	Metrics       *delivery.Metrics
}

// Hooks are a table's calls into the components above the table. The hooks may be called with Table.mu held, and must not block.
type Hooks struct {
	// SetInterest tells the other routers that this router has consumers of an address. The value 0 withdraws the interest. For
	// an anycast address the value is normally the approximate number of consumers; SetRemoteInterest lists the possible values.
	SetInterest func(address string, consumers uint64)
	// NewBalancer returns a new balancer for an address, or nil if the address is not anycast.
	NewBalancer func(*Address) Balancer
	// IsMatchable reports whether the policy lets patterns match an address.
	IsMatchable func(address string) bool
	// Defer schedules a function to run later on the routing protocol's goroutine (multicast.Network.Defer).
	Defer func(func())
}

// Table maps each address in use at one router to its receivers: local subscribers, attached edge routers, and other interior
// routers. doc.go defines the terms. Its methods are safe for concurrent use.
type Table struct {
	cfg   Config
	hooks Hooks

	// streamOrder is held while a stream (a large message that is forwarded while still arriving) is distributed, so that all
	// links of this router queue streams in the same order. If two links had two streams in opposite orders, each stream would
	// wait for the other to end. There is no such order between routers, where only a timeout breaks the deadlock. That is one
	// reason to stream only messages that are too large to hold in memory.
	streamOrder sync.Mutex

	// indexMu lets the message path read Table.addresses and wildcards.patterns without waiting for mu, which every attach takes.
	// Writers hold mu, and take indexMu only for the change itself.
	indexMu sync.RWMutex

	mu        sync.Mutex
	addresses map[string]*Address
	// peerLinked holds the addresses whose Targets contain links to specific routers (see usesPeerLinks). These Targets must be
	// recomputed when the topology changes.
	peerLinked map[*Address]struct{}
	stale      []*Address                // Anycast (balanced or closest) addresses that Table.refresh has yet to recompute.
	edges      map[string]*neighbor.Link // the edges attached to this router, by name
	// For each edge, the interior routers that claim to have the edge attached. The latest attach is last.
	parents   map[string][]parent
	users     map[string]*user
	wildcards wildcards
	interest  networkInterest
	recent    recentTopics // has its own lock
	leaving   bool         // this router is drained or stopping (SetLeaving)
}

// Address is the table's entry for one address or pattern. It records who receives the address's messages.
type Address struct {
	Name string
	// TempOwner is the router that created a temporary address. It is empty for other addresses.
	TempOwner string

	table   *Table
	pattern bool                    // Name has wildcards (wildcard.go)
	exact   atomic.Pointer[Targets] // the targets, leaving out the consumers of matching patterns
	matched atomic.Pointer[Targets] // a cache of the targets including those consumers; may be nil or stale

	// Guarded by Table.mu.
	refs           int // references from publishers, consumers and interested routers; at 0 the address is removed
	subscribers    []*subscriber.Subscriber
	withoutBundles int // the number of subscribers that cannot take bundles (batches of small messages)
	selective      int // the number of subscribers with a selector
	groups         []*subscriber.Group
	edges          []*neighbor.Link
	balancer       Balancer
	queue          Queue
	interest       int64              // the bytes that this address adds to networkInterest.bytes
	remote         multicast.Audience // the other routers that have consumers of the address
	// remoteConsumers holds, by router, the value that the router has announced for the address: normally a number of consumers
	// for anycast, and otherwise interestSelective. The usual value 1 is not stored (see SetRemoteInterest).
	remoteConsumers map[string]uint64
	announced       uint64 // the last value passed to Hooks.SetInterest
}

// Targets is an immutable snapshot of where the direct messages of an address go. A direct message is forwarded to its receivers
// without being stored.
type Targets struct {
	Subscribers []*subscriber.Subscriber
	Edges       []*neighbor.Link
	// Peers holds the other routers with consumers of an anycast or temporary address. For anycast, the nearest is first.
	Peers []*neighbor.Link
	// Locations gives the path cost and the number of consumers for each element of Peers, for an anycast address.
	Locations []Location
	// SkipLocal is set if the local consumers of an anycast address get nothing, because this router is drained or stopping, and
	// a router in normal operation has consumers.
	SkipLocal bool

	balancer Balancer            // nil for multicast
	queue    Queue               // set for a temporary address of this router
	groups   []*subscriber.Group // the elements of Subscribers, grouped by user
	audience multicast.Audience  // the other routers, for multicast
	matches  *matches            // what matching patterns add; nil in Address.exact

	// avoidsBundles keeps publishers from batching small messages into bundles (see TakesBundles). It is set if a local
	// subscriber cannot take bundles, or if a receiver at another router may take only some messages (interestSelective).
	avoidsBundles bool
}

// New returns an empty table. Connect must be called next.
func New(cfg Config) *Table {
	return &Table{
		cfg: cfg, addresses: map[string]*Address{}, peerLinked: map[*Address]struct{}{}, edges: map[string]*neighbor.Link{},
		parents: map[string][]parent{}, users: map[string]*user{}, interest: networkInterest{bound: cfg.AddressMemory},
		recent: recentTopics{bound: cfg.AddressMemory / 2, changed: syncutil.NewSignal()},
	}
}

// Connect sets the hooks, which cannot be part of Config because the components behind them are built on top of t.
func (t *Table) Connect(h Hooks) { t.hooks = h }

// Tick discards stale state, and renews each user's fan-out allowance, which limits the time spent on copying messages to that
// user's subscribers. It must be called every subscriber.TickInterval.
func (t *Table) Tick() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.wildcards.sweep()
	t.recent.expire(time.Now())
	for name, u := range t.users {
		u.RenewAllowance()
		// A user is deleted only here, so that detaching and attaching again does not renew the user's allowance.
		if len(u.groups) == 0 {
			delete(t.users, name)
		}
	}
}

// Find returns the named address, or nil if the address is not in use.
func (t *Table) Find(name string) *Address {
	t.indexMu.RLock()
	defer t.indexMu.RUnlock()
	return t.addresses[name]
}

// IsTemporary reports whether a is a temporary address of any router.
func (a *Address) IsTemporary() bool { return a.TempOwner != "" }

// Len returns the number of addresses and patterns in use.
func (t *Table) Len() int {
	t.indexMu.RLock()
	defer t.indexMu.RUnlock()
	return len(t.addresses)
}

// Acquire returns the named address, which is created if necessary. The address stays in the table until Release.
func (t *Table) Acquire(name string) *Address {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acquireLocked(name)
}

func (t *Table) acquireLocked(name string) *Address {
	a := t.addresses[name]
	if a == nil {
		a = &Address{Name: name, table: t, TempOwner: naming.TemporaryOwner(name)}
		a.pattern = a.TempOwner == "" && model.IsPattern(name)
		if a.TempOwner == "" && !a.pattern {
			a.balancer = t.hooks.NewBalancer(a)
		}
		// Compute the targets before the address becomes visible to Find, because readers assume that a.exact is not nil.
		t.routeLocked(a)
		t.indexMu.Lock()
		t.addresses[name] = a
		if a.pattern {
			t.wildcards.patterns.Set(name, a)
		}
		t.indexMu.Unlock()
	}
	a.refs++
	return a
}

// Release undoes Acquire.
func (t *Table) Release(a *Address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.releaseLocked(a)
}

func (t *Table) releaseLocked(a *Address) {
	if a.refs--; a.refs == 0 {
		delete(t.peerLinked, a)
		t.wildcards.matched.Remove(a)
		t.indexMu.Lock()
		defer t.indexMu.Unlock()
		delete(t.addresses, a.Name)
		if a.pattern {
			t.wildcards.patterns.Delete(a.Name)
		}
	}
}

// routeLocked recomputes the exact targets of an address.
func (t *Table) routeLocked(a *Address) {
	targets := &Targets{Subscribers: slices.Clip(a.subscribers), Edges: slices.Clip(a.edges), groups: a.groups, balancer: a.balancer, queue: a.queue}
	targets.avoidsBundles = a.withoutBundles > 0 || a.hasSelectiveRouter()
	switch {
	case a.balancer != nil:
		t.routeAnycastLocked(a, targets)
	case a.IsTemporary():
		t.routeTemporaryLocked(a, targets)
	default:
		targets.audience = a.remote
		// Record the last subscriber's departure before the new targets are visible, so that IsKnownTopic stays true throughout.
		old := a.exact.Load()
		switch had, has := old != nil && old.hasTopicSubscribers(), targets.hasTopicSubscribers(); {
		case had && !has:
			t.recent.add(a.Name, time.Now())
		case has && !had:
			t.recent.subscribed(a.Name)
		}
	}
	if a.usesPeerLinks() {
		t.peerLinked[a] = struct{}{}
	} else {
		delete(t.peerLinked, a)
	}
	t.interest.recount(a)
	old := a.exact.Swap(targets)
	a.matched.Store(nil)
	if a.pattern && changesMatches(old, targets) {
		t.wildcards.invalidate()
	}
}

// usesPeerLinks reports whether the address's messages are sent on a separate link to each destination router, instead of along a
// multicast tree. These links must be looked up again when the topology changes. Table.mu is held.
func (a *Address) usesPeerLinks() bool {
	return a.IsTemporary() || (a.balancer != nil && !a.remote.IsEmpty())
}

func (t *Table) routeTemporaryLocked(a *Address, targets *Targets) {
	// The router that created the address (its owner) is always a target. The owner does not need to announce its consumers,
	// because every router can read the owner's name from the address.
	switch owner := t.linkLocked(a.TempOwner); {
	case owner == nil:
	case owner.Edge:
		targets.Edges = append(targets.Edges, owner)
	default:
		targets.Peers = append(targets.Peers, owner)
	}
	for _, link := range t.interestedPeers(a) {
		// If the owner is an edge that is attached elsewhere, Peers already holds the link to the edge's interior router. That
		// router may also have consumers of its own, but must get only one copy (G5).
		if !slices.Contains(targets.Peers, link) {
			targets.Peers = append(targets.Peers, link)
		}
	}
}

// interestedPeers returns the links to the routers that have consumers of an address. It omits a router whose grant (the list of
// users and addresses that the router may serve) does not allow the address. Table.mu is held.
func (t *Table) interestedPeers(a *Address) (links []*neighbor.Link) {
	for _, node := range a.remote.Nodes() {
		if link := t.cfg.Paths.Link(node); link != nil && t.cfg.Guard.Grant(node).AllowsAddress(a.Name) {
			links = append(links, link)
		}
	}
	return links
}

// SetPeerLink sets the link to another interior router. A nil link removes the current link.
func (t *Table) SetPeerLink(node string, link *neighbor.Link) {
	if t.cfg.Paths.SetLink(node, link) {
		t.rerouteAddresses()
	}
}

// Reroute recomputes all paths after the topology or the routers' grants have changed.
func (t *Table) Reroute() {
	t.cfg.Paths.Reroute()
	t.rerouteAddresses()
}

func (t *Table) rerouteAddresses() {
	t.mu.Lock()
	defer t.mu.Unlock()
	// Another router's pattern matches only if that router's grant allows the pattern. The grants may have changed, so discard
	// the cached matches.
	t.wildcards.invalidate()
	// If t.stale is not empty, a call of Table.refresh is already scheduled, and will work through the list that is rebuilt
	// below.
	scheduled := len(t.stale) > 0
	t.stale = t.stale[:0]
	for a := range t.peerLinked {
		if a.IsTemporary() {
			t.routeLocked(a)
		} else {
			t.stale = append(t.stale, a)
		}
	}
	if !scheduled && len(t.stale) > 0 {
		t.hooks.Defer(t.refresh)
	}
}

// refresh recomputes the targets of one small batch of the addresses in t.stale, and schedules itself again for the rest. Doing
// all at once would hold Table.mu too long, and would block the routing protocol, on whose goroutine refresh runs. Until an
// address is refreshed, messages use the old links, and wait if the old links are closed.
func (t *Table) refresh() {
	const batchSize = 50
	t.mu.Lock()
	batch := t.stale[max(len(t.stale)-batchSize, 0):]
	for _, a := range batch {
		// The address may have left the table after becoming stale.
		if a.refs > 0 {
			t.routeLocked(a)
		}
	}
	// Clone the batch, because rerouteAddresses may reuse the array while the balancers are notified without the lock.
	batch = slices.Clone(batch)
	clear(t.stale[len(t.stale)-len(batch):])
	t.stale = t.stale[:len(t.stale)-len(batch)]
	more := len(t.stale) > 0
	t.mu.Unlock()
	for _, a := range batch {
		a.notifyBalancer()
	}
	if more {
		t.hooks.Defer(t.refresh)
	}
}
