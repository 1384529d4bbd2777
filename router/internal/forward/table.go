package forward

import (
	"cmp"
	"math"
	"math/bits"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// annotationTo carries the address of a message between nodes, as a delivery annotation.
const annotationTo amqp.Symbol = "x-opt-posthouse-to"

// Address is one address and where its direct messages go. A publisher holds on to it, so that publishing looks
// nothing up.
type Address struct {
	Name        string
	tempOwner   string                    // the node that it was made at; empty: it is none of temporary.go
	to          amqp.Change               // the delivery annotation that tells another node the address
	balancerPtr atomic.Pointer[Balancer]  // nil: everybody gets a copy
	targets     atomic.Pointer[Targets]   // replaced when it changes; read without a lock
	queue       atomic.Pointer[tempQueue] // set while it is a temporary address of this node
	durable     durableReaders

	// guarded by table.mu
	refs            int            // publishers, clients' outlets, and other nodes that hold it
	clients         []*SendQueue   // of this node
	remote          *audience      // nodes whose clients receive from it; nil: there are none
	remoteConsumers map[string]int // of these, those with several consumers, about; of anycast
	announced       uint64         // what the others know of ours
}

// Targets are where an address's direct messages go. They are never changed.
type Targets struct {
	Queues    []*SendQueue // the nearest first: clients' and, where a message goes to one consumer or its node is known by the address, other nodes'
	balancer  Balancer     // who gives each message to one of them; nil: everybody gets a copy
	audience  *audience    // other nodes, if everybody gets a copy; nil: none
	hasRemote bool         // there are other nodes' links in all
	Locations []Location   // of all, where a message goes to one consumer and there are some at other nodes; else nil
}

// Location is where consumers are.
type Location struct {
	Cost      int // of the way there
	Consumers int // about
}

// Location is that of one in all.
func (o *Targets) Location(i int) Location {
	if o.Locations == nil {
		return Location{Consumers: 1}
	}
	return o.Locations[i]
}

var noTargets = &Targets{}

func (a *Address) Targets() *Targets {
	if o := a.targets.Load(); o != nil {
		return o
	}
	return noTargets
}

// Table is all addresses in use.
type Table struct {
	node string // this one

	mu         sync.Mutex
	addresses  map[string]*Address
	peerLinked map[*Address]struct{} // of these, those with links to other nodes of their own (address.alone)
	audiences  map[string]*audience  // by their nodes, with blanks between
	queues     map[string]*SendQueue // to the other nodes, and to edges below this one
	parents    map[string][]parent   // where edges are, by their names; the likeliest is the last
	stale      []*Address            // for refresh, since there are other ways
	peers      Peers
	upstream   Upstream
	// newBalancer returns a new balancer for an address, or nil if the address is not anycast.
	newBalancer func(*Address) Balancer

	transits atomic.Pointer[transitCache] // replaced when there are other ways

	// pathMu is held for reading by whoever sends copies to other nodes, and for writing while the ways for these change. It is to be taken before mu.
	pathMu          sync.RWMutex
	paths           map[string]*[NumPriorities]pathState // guarded by mu, as are the two below
	incarnation     string                               // names this start of the node
	epoch           uint64                               // of the ways
	epochAnnotation *amqp.Change                         // the note of copies for neighbours alone; never changed, but replaced
	flushTimeout    time.Duration                        // holdAtMost
}

func newTable(node string) *Table {
	t := &Table{
		node: node, addresses: map[string]*Address{}, peerLinked: map[*Address]struct{}{}, parents: map[string][]parent{},
		audiences: map[string]*audience{}, queues: map[string]*SendQueue{}, paths: map[string]*[NumPriorities]pathState{},
		flushTimeout: FlushTimeout, incarnation: strconv.FormatInt(time.Now().UnixMicro(), 36),
	}
	t.transits.Store(&transitCache{})
	t.advanceEpochLocked()
	return t
}

// acquire returns the address of that name and keeps it in the table until release.
func (t *Table) acquire(name string) *Address {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acquireLocked(name)
}

func (t *Table) acquireLocked(name string) *Address {
	a := t.addresses[name]
	if a == nil {
		a = &Address{Name: name, tempOwner: TemporaryOwner(name), to: amqp.Set(annotationTo, name)}
		t.addresses[name] = a
		if a.tempOwner == "" {
			a.setBalancer(t.newBalancer(a))
		}
		t.routeLocked(a)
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
		delete(t.addresses, a.Name)
		delete(t.peerLinked, a)
	}
}

// routeLocked finds anew where an address's messages go.
func (t *Table) routeLocked(a *Address) {
	now := &Targets{Queues: a.clients[:len(a.clients):len(a.clients)], balancer: a.Balancer()}
	now.hasRemote = slices.ContainsFunc(now.Queues, (*SendQueue).Remote) // edges
	link := func(node string) {
		if o := t.queueLocked(node); o != nil {
			now.Queues = append(now.Queues, o)
			now.hasRemote = true
		}
	}
	if a.usesPeerLinks() {
		link(a.tempOwner)
		others := a.remote.all()
		if a.Balancer() != nil {
			others = slices.SortedStableFunc(slices.Values(others), func(a, b string) int { return cmp.Compare(t.peers.Cost(a), t.peers.Cost(b)) })
		}
		for _, node := range others {
			link(node)
		}
		if a.Balancer() != nil && len(now.Queues) > len(a.clients) {
			now.Locations = t.locationsLocked(a, now.Queues)
		}
	} else {
		now.audience = a.remote
	}
	if a.usesPeerLinks() && (a.remote != nil || a.tempOwner != "") {
		t.peerLinked[a] = struct{}{}
	} else {
		delete(t.peerLinked, a)
	}
	a.targets.Store(now)
}

func (t *Table) locationsLocked(a *Address, all []*SendQueue) []Location {
	places := make([]Location, len(all))
	for i, o := range all {
		places[i].Consumers = 1
		if i >= len(a.clients) {
			places[i] = Location{t.peers.Cost(o.Node), max(a.remoteConsumers[o.Node], 1)}
		}
	}
	return places
}

// announceLocked tells the others what they are to know of this node's clients at an address.
func (t *Table) announceLocked(a *Address) {
	t.announceDurableLocked(a)
	now := uint64(min(len(a.clients), 1))
	if a.tempOwner == t.node {
		now = 0 // every node knows the way to those
	} else if a.Balancer() != nil && now > 0 {
		now = 1 << bits.Len(uint(len(a.clients)-1)) // not each one that comes and goes
	}
	if now != a.announced {
		a.announced = now
		t.upstream.SetInterest(a.Name, now)
	}
}

// usesPeerLinks tells whether the address has its own links to other nodes, and not those of an audience.
func (a *Address) usesPeerLinks() bool { return a.tempOwner != "" || a.Balancer() != nil }

// AddConsumer makes messages to an address go to a client as well.
func (t *Table) AddConsumer(name string, o *SendQueue) *Address {
	a := t.insert(name, o)
	a.notifyBalancer()
	return a
}

// notifyBalancer is to be called without the table's lock when somebody has come or gone.
func (a *Address) notifyBalancer() {
	if x := a.Balancer(); x != nil {
		x.ConsumersChanged()
	}
}

func (t *Table) insert(name string, o *SendQueue) *Address {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.acquireLocked(name)
	a.clients = append(a.clients[:len(a.clients):len(a.clients)], o)
	t.routeLocked(a)
	t.announceLocked(a)
	return a
}

// RemoveConsumer undoes add.
func (t *Table) RemoveConsumer(name string, o *SendQueue) {
	if a := t.unlink(name, o); a != nil {
		a.notifyBalancer()
	}
}

func (t *Table) unlink(name string, o *SendQueue) *Address {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.addresses[name]
	if a == nil || !slices.Contains(a.clients, o) {
		return nil
	}
	a.clients = slices.DeleteFunc(slices.Clone(a.clients), func(x *SendQueue) bool { return x == o })
	t.routeLocked(a)
	t.announceLocked(a)
	t.releaseLocked(a)
	return a
}

// SetRemoteInterest notes how many of another node's clients receive from an address, about; 0: none.
func (t *Table) SetRemoteInterest(node, name string, consumers uint64) {
	begin := consumers > 0
	t.mu.Lock()
	a := t.addresses[name]
	had := a != nil && slices.Contains(a.remote.all(), node)
	if had == begin && (!had || max(a.remoteConsumers[node], 1) == int(consumers)) {
		t.mu.Unlock()
		return
	}
	if begin && !had {
		a = t.acquireLocked(name)
	}
	if delete(a.remoteConsumers, node); consumers > 1 {
		if a.remoteConsumers == nil {
			a.remoteConsumers = map[string]int{}
		}
		a.remoteConsumers[node] = int(min(consumers, math.MaxInt32))
	}
	if had != begin {
		t.updateAudienceLocked(a, node, begin)
		t.announceDurableLocked(a)
	}
	t.routeLocked(a)
	if !begin {
		t.releaseLocked(a)
	}
	t.mu.Unlock()
	a.notifyBalancer()
}

// SetPeerQueue sets the link to another node; nil: there is none.
func (t *Table) SetPeerQueue(node string, link *SendQueue) {
	t.pathMu.Lock()
	t.mu.Lock()
	if link == t.queues[node] {
		t.mu.Unlock()
		t.pathMu.Unlock()
		return
	}
	if t.queues[node] = link; link == nil {
		delete(t.queues, node)
	}
	t.rerouteLocked()
}

// Reroute is to be called when there are other ways between nodes.
func (t *Table) Reroute() {
	t.pathMu.Lock()
	t.mu.Lock()
	t.rerouteLocked()
}

// rerouteLocked gives both locks back.
func (t *Table) rerouteLocked() {
	begun := t.advanceEpochLocked()
	for _, x := range t.audiences {
		t.routeAudienceLocked(x)
	}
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
	for _, x := range begun {
		x.begin()
	}
	t.pathMu.Unlock()
	if refresh {
		t.peers.Defer(t.refresh)
	}
}

// refresh finds anew where the messages of addresses go of which each is for one consumer, a few at a time: others need the table meanwhile, and the protocol the
// goroutine. Until it is an address's turn its messages go by links that there were, and wait if these are gone.
func (t *Table) refresh() {
	const atATime = 50
	t.mu.Lock()
	some := t.stale[max(len(t.stale)-atATime, 0):]
	for _, a := range some {
		if a.refs > 0 {
			t.routeLocked(a)
		}
	}
	some = slices.Clone(some)
	clear(t.stale[len(t.stale)-len(some):])
	t.stale = t.stale[:len(t.stale)-len(some)]
	more := len(t.stale) > 0
	t.mu.Unlock()
	for _, a := range some {
		a.notifyBalancer()
	}
	if more {
		t.peers.Defer(t.refresh)
	}
}

// WithConsumers lists the addresses that clients of this node receive from, but temporary ones.
func (t *Table) WithConsumers() (list []*Address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range t.addresses {
		if len(a.clients) > 0 && a.tempOwner == "" {
			list = append(list, a)
		}
	}
	return list
}

// Find looks for an address in use; nil if it is not.
func (t *Table) Find(name string) *Address {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.addresses[name]
}

// redistribute looks again who gets the messages of each address: the policies have changed.
func (t *Table) redistribute() {
	type change struct{ before, after Balancer }
	var changes []change
	t.mu.Lock()
	for _, a := range t.addresses {
		before := a.Balancer()
		if a.tempOwner != "" {
			continue
		}
		after := t.newBalancer(a)
		if (before == nil) == (after == nil) && (before == nil || before.Distribution() == after.Distribution()) {
			continue
		}
		a.setBalancer(after)
		t.routeLocked(a)
		t.announceLocked(a)
		changes = append(changes, change{before, after})
	}
	t.mu.Unlock()
	for _, c := range changes {
		if c.before == nil {
			continue
		}
		for _, p := range c.before.Close() {
			if c.after != nil {
				c.after.Watch(p, true)
			}
			p.UpdateCredit()
		}
	}
}

// IsTemporary reports whether a is a temporary address of any router.
func (a *Address) IsTemporary() bool { return a.tempOwner != "" }

// Receivers are the nodes whose clients receive from an address now, and how many of this one's do.
func (t *Table) Receivers(address string) (nodes []string, here int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.addresses[address]
	if a == nil {
		return nil, 0
	}
	nodes = slices.Clone(a.remote.all())
	if here = len(a.clients); here > 0 {
		nodes = append(nodes, t.node)
	}
	slices.Sort(nodes)
	return nodes, here
}
