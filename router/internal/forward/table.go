package forward

import (
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/auth"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/model"
)

// Address is an entry of the Table. A publisher keeps a reference to it, so publishing needs no lookup and no table
// lock.
type Address struct {
	Name        string
	table       *Table
	pattern     bool                      // Name has wildcards (wildcard.go)
	tempOwner   string                    // the router that created it, if it is temporary
	balancerPtr atomic.Pointer[Balancer]  // see Balancer
	targets     atomic.Pointer[Targets]   // see Targets
	queue       atomic.Pointer[tempQueue] // set while it is a temporary address of this node

	// Guarded by Table.mu.
	refs            int                // publishers, consumers and interested routers
	clients         []*SendQueue       // local consumers, including attached edges
	groups          []*subscriberGroup // the clients among them, by user
	edges           []*SendQueue       // the edges among them
	interest        int64              // its part of networkInterest.bytes
	remote          *audience          // interested routers; nil if there are none
	remoteConsumers map[string]uint64  // by router, the announcements other than 1; see anycastInterest
	announced       uint64             // the last value passed to Upstream.SetInterest
}

// Targets is an immutable snapshot of where the direct messages of an address go.
type Targets struct {
	// Queues holds the local consumers. For an anycast or temporary address, the other routers follow, nearest first.
	Queues    []*SendQueue
	balancer  Balancer           // nil for multicast
	audience  *audience          // the other routers, for multicast; may be nil
	groups    []*subscriberGroup // the clients in Queues
	routers   []*SendQueue       // the edges and other routers in Queues
	Locations []Location         // parallel to Peers; nil unless an anycast address has remote consumers
	// LocalYields is set if the local consumers of an anycast address get nothing, because this router is leaving and
	// another has consumers.
	LocalYields bool

	// The fields below, and audience, include the patterns that matched as of version.
	version  uint64
	patterns []*Address // the patterns with local consumers
	forQueue *Targets   // only the wildcard subscribers; nil if there are none at any router
}

// hasRemote reports whether Queues includes an edge or another router.
func (t *Targets) hasRemote() bool { return len(t.routers) > 0 }

// Location describes the anycast consumers behind one send queue.
type Location struct {
	Cost      int // of the path to their router
	Consumers int // approximate number
}

// Peers returns the queues to the other routers with consumers of an anycast address, nearest first.
func (t *Targets) Peers() []*SendQueue { return t.Queues[len(t.Queues)-len(t.Locations):] }

// Targets returns the current targets. It takes no lock unless it must match the patterns again.
func (a *Address) Targets() *Targets {
	if t := a.targets.Load(); t.version >= a.table.wildcards.version.Load() {
		return t
	}
	return a.table.rematch(a)
}

// Table maps the addresses in use to their consumers, and other routers to the send queues that lead to them.
type Table struct {
	node  string // this router
	guard *auth.Guard

	// indexMu lets messages read addresses and wildcards.patterns without waiting for mu, which every attach takes. A
	// writer of either holds mu, and then indexMu for the one change.
	indexMu sync.RWMutex

	mu         sync.Mutex
	addresses  map[string]*Address
	peerLinked map[*Address]struct{} // the addresses to reroute individually; see usesPeerLinks
	audiences  map[string]*audience  // by their space-separated routers
	queues     map[string]*SendQueue // to other interior routers and attached edges
	parents    map[string][]parent   // by edge name; the most recent is last
	stale      []*Address            // anycast addresses that refresh has yet to reroute
	wildcards  wildcards
	users      map[string]*subscribingUser
	interest   networkInterest
	leaving    bool // see SetLeaving
	peers      Peers
	upstream   Upstream
	// newBalancer returns a new balancer for an address, or nil if the address is not anycast.
	newBalancer func(*Address) Balancer

	transits atomic.Pointer[transitCache] // replaced when the topology changes

	// pathMu is held for reading while copies are multicast to other routers, and for writing while paths change. It is
	// taken before mu.
	pathMu       sync.RWMutex
	paths        map[string]*[NumPriorities]pathState // guarded by mu, as are epoch and epochText
	incarnation  string                               // identifies this run of the router
	epoch        uint64                               // counts topology changes
	epochText    string                               // the current pathEpoch, which begins the path of each copy
	flushTimeout time.Duration                        // FlushTimeout, except in tests
}

func newTable(node string, guard *auth.Guard, memory int64) *Table {
	t := &Table{
		node: node, guard: guard, addresses: map[string]*Address{}, peerLinked: map[*Address]struct{}{}, parents: map[string][]parent{},
		audiences: map[string]*audience{}, queues: map[string]*SendQueue{}, paths: map[string]*[NumPriorities]pathState{},
		flushTimeout: FlushTimeout, incarnation: strconv.FormatInt(time.Now().UnixMicro(), 36),
	}
	t.users = map[string]*subscribingUser{}
	t.interest.bound = max(memory, minInterestBound)
	t.wildcards.matched = map[*Address][2]*audience{}
	t.transits.Store(&transitCache{})
	t.advanceEpochLocked()
	return t
}

// acquire returns the address of that name, creating it if necessary. It stays in the table until release.
func (t *Table) acquire(name string) *Address {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acquireLocked(name)
}

func (t *Table) acquireLocked(name string) *Address {
	a := t.addresses[name]
	if a == nil {
		a = &Address{Name: name, table: t, tempOwner: naming.TemporaryOwner(name)}
		a.pattern = a.tempOwner == "" && model.IsPattern(name)
		if a.tempOwner == "" && !a.pattern {
			a.setBalancer(t.newBalancer(a))
		}
		t.routeLocked(a) // readers of the index expect targets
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

func (t *Table) release(a *Address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.releaseLocked(a)
}

func (t *Table) releaseLocked(a *Address) {
	if a.refs--; a.refs == 0 {
		delete(t.peerLinked, a)
		t.unmatchLocked(a)
		t.indexMu.Lock()
		defer t.indexMu.Unlock()
		delete(t.addresses, a.Name)
		if a.pattern {
			t.wildcards.patterns.Delete(a.Name)
		}
	}
}

// routeLocked recomputes the targets of an address. Matching patterns are added on first use.
func (t *Table) routeLocked(a *Address) {
	targets := &Targets{Queues: a.clients[:len(a.clients):len(a.clients)], balancer: a.Balancer()}
	targets.groups = a.groups
	targets.routers = slices.Clip(a.edges)
	t.interest.recount(a)
	link := func(node string) {
		if q := t.queueLocked(node); q != nil {
			targets.Queues = append(targets.Queues, q)
			targets.routers = append(targets.routers, q)
		}
	}
	// An anycast or temporary address has a queue for each router. Any other reaches them through its audience's tree.
	if a.usesPeerLinks() {
		// The owner of a temporary address announces no interest. This adds nothing for an anycast or a local address.
		link(a.tempOwner)
		others := a.remote.all()
		if a.Balancer() != nil {
			others, targets.LocalYields = t.anycastRoutersLocked(a)
		}
		for _, node := range others {
			if t.guard.Grant(node).AllowsAddress(a.Name) {
				link(node)
			}
		}
		if a.Balancer() != nil && len(targets.Queues) > len(a.clients) {
			targets.Locations = t.locationsLocked(a, targets.Queues[len(a.clients):])
		}
	} else {
		targets.audience = a.remote
	}
	// Queues to single routers must be looked up again when the topology changes. An audience is rerouted as a whole.
	if a.usesPeerLinks() && (a.remote != nil || a.tempOwner != "") {
		t.peerLinked[a] = struct{}{}
	} else {
		delete(t.peerLinked, a)
	}
	if a.pattern || a.usesPeerLinks() {
		// Patterns match neither other patterns nor anycast or temporary addresses.
		targets.version = neverStale
	} else if t.wildcards.patterns.Len() == 0 {
		// There is nothing to match. Otherwise the version stays 0, and the next message matches the patterns.
		targets.version = t.wildcards.version.Load()
	}
	old := a.targets.Swap(targets)
	t.unmatchLocked(a)
	if a.pattern && changesMatches(old, targets) {
		t.wildcards.invalidate()
	}
}

// announceLocked announces the local interest in an address, if it has changed.
func (t *Table) announceLocked(a *Address) {
	consumers := uint64(min(len(a.clients), 1))
	if a.tempOwner == t.node {
		consumers = 0 // other routers route a temporary address by its name
	} else if a.Balancer() != nil && consumers > 0 {
		consumers = anycastInterest(len(a.clients), t.leaving)
	}
	if consumers != a.announced {
		a.announced = consumers
		t.upstream.SetInterest(a.Name, consumers)
	}
}

// usesPeerLinks reports whether messages go end to end on the links to each router, instead of along a multicast tree.
func (a *Address) usesPeerLinks() bool { return a.tempOwner != "" || a.Balancer() != nil }

// AddConsumer adds the queue of an edge to an address, and returns the address. Clients use Subscribe.
func (t *Table) AddConsumer(name string, q *SendQueue) *Address {
	t.mu.Lock()
	a := t.acquireLocked(name)
	a.edges = append(a.edges, q)
	t.addConsumerLocked(a, q)
	t.mu.Unlock()
	a.notifyBalancer()
	return a
}

func (t *Table) addConsumerLocked(a *Address, q *SendQueue) {
	a.clients = append(a.clients, q) // earlier snapshots end before the new element
	t.routeLocked(a)
	t.announceLocked(a)
}

// notifyBalancer reports a change of consumers. Table.mu must not be held.
func (a *Address) notifyBalancer() {
	if x := a.Balancer(); x != nil {
		x.ConsumersChanged()
	}
}

// RemoveConsumer undoes AddConsumer or Subscribe. It does nothing if the queue is not a consumer of the address.
func (t *Table) RemoveConsumer(name string, q *SendQueue) {
	t.mu.Lock()
	a := t.addresses[name]
	if a == nil || !slices.Contains(a.clients, q) {
		t.mu.Unlock()
		return
	}
	a.clients = without(a.clients, q)
	if q.Remote() {
		a.edges = without(a.edges, q)
	} else {
		t.leaveGroupLocked(a, q)
	}
	t.routeLocked(a)
	t.announceLocked(a)
	t.releaseLocked(a)
	t.mu.Unlock()
	if x := a.Balancer(); x != nil {
		x.ConsumerLeft(q)
	}
	a.notifyBalancer()
}

// SetRemoteInterest records the approximate number of consumers of an address at another router. 0 removes its
// interest. The value is 1 unless the address is anycast, and may then be interestLeaving (anycastInterest).
func (t *Table) SetRemoteInterest(node, name string, consumers uint64) {
	interested := consumers > 0
	t.mu.Lock()
	a := t.addresses[name]
	had := a != nil && slices.Contains(a.remote.all(), node)
	// remoteConsumers has no entry for a count of 1.
	unchanged := had == interested && (!had || max(a.remoteConsumers[node], 1) == consumers)
	if unchanged {
		t.mu.Unlock()
		return
	}
	if interested && !had {
		// Each interested router holds one reference to the address.
		a = t.acquireLocked(name)
	}
	delete(a.remoteConsumers, node)
	if consumers > 1 {
		if a.remoteConsumers == nil {
			a.remoteConsumers = map[string]uint64{}
		}
		a.remoteConsumers[node] = consumers
	}
	if had != interested {
		t.updateAudienceLocked(a, node, interested)
	}
	t.routeLocked(a)
	if !interested {
		t.releaseLocked(a)
	}
	t.mu.Unlock()
	a.notifyBalancer()
}

// SetPeerQueue sets the primary queue to another interior router. nil removes it.
func (t *Table) SetPeerQueue(node string, link *SendQueue) {
	t.pathMu.Lock()
	t.mu.Lock()
	if link == t.queues[node] {
		t.mu.Unlock()
		t.pathMu.Unlock()
		return
	}
	t.queues[node] = link
	if link == nil {
		delete(t.queues, node)
	}
	t.rerouteLocked()
}

// Reroute recomputes all paths after the topology or the routers' grants have changed.
func (t *Table) Reroute() {
	t.pathMu.Lock()
	t.mu.Lock()
	t.rerouteLocked()
}

// rerouteLocked is called with pathMu and mu held, and unlocks both.
func (t *Table) rerouteLocked() {
	switches := t.advanceEpochLocked()
	t.wildcards.invalidate() // the grants may have changed
	for _, x := range t.audiences {
		t.routeAudienceLocked(x)
	}
	// If addresses are still stale, a call of refresh is already scheduled, and it will work through the new list.
	busy := len(t.stale) > 0
	t.stale = t.stale[:0]
	for a := range t.peerLinked {
		if a.tempOwner != "" {
			t.routeLocked(a)
		} else {
			t.stale = append(t.stale, a)
		}
	}
	refresh := !busy && len(t.stale) > 0
	t.transits.Store(&transitCache{})
	t.mu.Unlock()
	// begin locks send queues, so mu must be free. pathMu stays held, so that no publisher multicasts meanwhile.
	for _, x := range switches {
		x.begin()
	}
	t.pathMu.Unlock()
	if refresh {
		t.peers.Defer(t.refresh)
	}
}

// refresh reroutes the stale anycast addresses in small batches, because others need the table, and the routing
// protocol needs the goroutine. Until an address is refreshed, its messages use the old queues, and wait if those are
// closed.
func (t *Table) refresh() {
	const batchSize = 50
	t.mu.Lock()
	batch := t.stale[max(len(t.stale)-batchSize, 0):]
	for _, a := range batch {
		// The address may have left the table since it became stale.
		if a.refs > 0 {
			t.routeLocked(a)
		}
	}
	// The balancers are notified without the lock, when rerouteLocked may reuse the array.
	batch = slices.Clone(batch)
	clear(t.stale[len(t.stale)-len(batch):])
	t.stale = t.stale[:len(t.stale)-len(batch)]
	more := len(t.stale) > 0
	t.mu.Unlock()
	for _, a := range batch {
		a.notifyBalancer()
	}
	if more {
		t.peers.Defer(t.refresh)
	}
}

// WithConsumers returns the addresses that have local consumers, except temporary ones and patterns.
func (t *Table) WithConsumers() (list []*Address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range t.addresses {
		if len(a.clients) > 0 && a.tempOwner == "" && !a.pattern {
			list = append(list, a)
		}
	}
	return list
}

// Find returns the address of that name, or nil if it is not in use.
func (t *Table) Find(name string) *Address {
	t.indexMu.RLock()
	defer t.indexMu.RUnlock()
	return t.addresses[name]
}

// redistribute replaces the balancers of the addresses whose distribution has changed, and reports whether there are any.
func (t *Table) redistribute() (changed bool) {
	var replaced []Balancer
	t.mu.Lock()
	t.wildcards.invalidate() // an edge has no balancers, but its patterns must not match anycast addresses either
	for _, a := range t.addresses {
		before := a.Balancer()
		if a.tempOwner != "" || a.pattern {
			continue
		}
		after := t.newBalancer(a)
		unchanged := (before == nil) == (after == nil) && (before == nil || before.Distribution() == after.Distribution())
		if unchanged {
			continue
		}
		a.setBalancer(after)
		t.routeLocked(a)
		t.announceLocked(a)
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

// IsTemporary reports whether a is a temporary address of any router.
func (a *Address) IsTemporary() bool { return a.tempOwner != "" }

// Receivers returns the routers that have consumers of an address, sorted, and the number of local consumers. Both
// include the subscribers of matching patterns.
func (t *Table) Receivers(address string) (nodes []string, local int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	entries := t.match(nil, address)
	if a := t.addresses[address]; a != nil {
		entries = append(entries, a)
	}
	queues := map[*SendQueue]struct{}{}
	for _, a := range entries {
		nodes = append(nodes, a.remote.all()...)
		for _, q := range a.clients {
			queues[q] = struct{}{}
		}
	}
	if len(queues) > 0 {
		nodes = append(nodes, t.node)
	}
	slices.Sort(nodes)
	return slices.Compact(nodes), len(queues)
}
