package router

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
	"github.com/posthouse/posthouse/router/internal/mesh"
)

// annotationTo carries the address of a message between nodes, as a delivery annotation.
const annotationTo amqp.Symbol = "x-opt-posthouse-to"

// address is one address and where its direct messages go. A publisher holds on to it, so that publishing looks
// nothing up.
type address struct {
	name      string
	temporary string                    // the node that it was made at; empty: it is none of temporary.go
	to        amqp.Change               // the delivery annotation that tells another node the address
	any       atomic.Pointer[anycast]   // nil: everybody gets a copy
	outlets   atomic.Pointer[outlets]   // replaced when it changes; read without a lock
	queue     atomic.Pointer[tempQueue] // set while it is a temporary address of this node
	durable   durableReaders

	// guarded by table.mu
	users   int            // publishers, clients' outlets, and other nodes that hold it
	clients []*outlet      // of this node
	others  *audience      // nodes whose clients receive from it; nil: there are none
	crowds  map[string]int // of these, those with several consumers, about; of anycast
	told    uint64         // what the others know of ours
}

// outlets are where an address's direct messages go. They are never changed.
type outlets struct {
	all    []*outlet // the nearest first: clients' and, where a message goes to one consumer or its node is known by the address, other nodes'
	any    *anycast  // who gives each message to one of them; nil: everybody gets a copy
	others *audience // other nodes, if everybody gets a copy; nil: none
	remote bool      // there are other nodes' links in all
	places []place   // of all, where a message goes to one consumer and there are some at other nodes; else nil
}

// place is where consumers are.
type place struct {
	cost      int // of the way there
	consumers int // about
}

// place is that of one in all.
func (o *outlets) place(i int) place {
	if o.places == nil {
		return place{consumers: 1}
	}
	return o.places[i]
}

var noOutlets = &outlets{}

func (a *address) targets() *outlets {
	if o := a.outlets.Load(); o != nil {
		return o
	}
	return noOutlets
}

// table is all addresses in use.
type table struct {
	node string // this one

	mu        sync.Mutex
	addresses map[string]*address
	afar      map[*address]struct{} // of these, those with links to other nodes of their own (address.alone)
	audiences map[string]*audience  // by their nodes, with blanks between
	links     map[string]*outlet    // to the other nodes, and to edges below this one
	homes     map[string][]home     // where edges are, by their names; the likeliest is the last
	stale     []*address            // for refresh, since there are other ways
	// wanted is called under mu when this node begins or ends to want an address's messages from the others, and where a message goes to one consumer, when there are
	// many more or fewer of these. 0: it has none.
	wanted func(name string, consumers uint64)
	// cost is that of the way to another node.
	cost func(node string) int
	// spread says by what ways copies for some nodes go, and to whom there is none.
	spread func(to []string) ([]mesh.Branch, []string)
	// anycast makes what an address needs of which each message goes to one only; nil: it is none of these.
	anycast   func(*address) *anycast
	junctions atomic.Pointer[junctions] // replaced when there are other ways

	// changing is held for reading by whoever sends copies to other nodes, and for writing while the ways for these change. It is to be taken before mu.
	changing sync.RWMutex
	courses  map[string]*[urgencies]course // guarded by mu, as are the two below
	life     string                        // names this start of the node
	changes  uint64                        // of the ways
	since    *amqp.Change                  // the note of copies for neighbours alone; never changed, but replaced
	patience time.Duration                 // holdAtMost
	later    func(func())                  // has something done soon, by a goroutine that has no lock
	// latest finds what is known of another node's copies; nil: it is no node.
	latest func(node string) *[urgencies]latest
}

func newTable(node string, wanted func(name string, consumers uint64), spread func([]string) ([]mesh.Branch, []string), anycast func(*address) *anycast) *table {
	t := &table{node: node, addresses: map[string]*address{}, afar: map[*address]struct{}{}, homes: map[string][]home{}, audiences: map[string]*audience{}, links: map[string]*outlet{}, wanted: wanted, spread: spread, anycast: anycast,
		courses: map[string]*[urgencies]course{}, patience: holdAtMost, life: strconv.FormatInt(time.Now().UnixMicro(), 36)}
	t.junctions.Store(&junctions{})
	t.changeLocked()
	return t
}

// acquire returns the address of that name and keeps it in the table until release.
func (t *table) acquire(name string) *address {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.acquireLocked(name)
}

func (t *table) acquireLocked(name string) *address {
	a := t.addresses[name]
	if a == nil {
		a = &address{name: name, temporary: temporaryNode(name), to: amqp.Set(annotationTo, name)}
		t.addresses[name] = a
		if a.temporary == "" {
			a.any.Store(t.anycast(a))
		}
		t.routeLocked(a)
	}
	a.users++
	return a
}

func (t *table) release(a *address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.releaseLocked(a)
}

func (t *table) releaseLocked(a *address) {
	if a.users--; a.users == 0 {
		delete(t.addresses, a.name)
		delete(t.afar, a)
	}
}

// routeLocked finds anew where an address's messages go.
func (t *table) routeLocked(a *address) {
	now := &outlets{all: a.clients[:len(a.clients):len(a.clients)], any: a.any.Load()}
	now.remote = slices.ContainsFunc(now.all, (*outlet).remote) // edges
	link := func(node string) {
		if o := t.linkLocked(node); o != nil {
			now.all = append(now.all, o)
			now.remote = true
		}
	}
	if a.alone() {
		link(a.temporary)
		others := a.others.all()
		if a.any.Load() != nil {
			others = slices.SortedStableFunc(slices.Values(others), func(a, b string) int { return cmp.Compare(t.cost(a), t.cost(b)) })
		}
		for _, node := range others {
			link(node)
		}
		if a.any.Load() != nil && len(now.all) > len(a.clients) {
			now.places = t.placesLocked(a, now.all)
		}
	} else {
		now.others = a.others
	}
	if a.alone() && (a.others != nil || a.temporary != "") {
		t.afar[a] = struct{}{}
	} else {
		delete(t.afar, a)
	}
	a.outlets.Store(now)
}

func (t *table) placesLocked(a *address, all []*outlet) []place {
	places := make([]place, len(all))
	for i, o := range all {
		places[i].consumers = 1
		if i >= len(a.clients) {
			places[i] = place{t.cost(o.node), max(a.crowds[o.node], 1)}
		}
	}
	return places
}

// tellLocked tells the others what they are to know of this node's clients at an address.
func (t *table) tellLocked(a *address) {
	t.tellDurableLocked(a)
	now := uint64(min(len(a.clients), 1))
	if a.temporary == t.node {
		now = 0 // every node knows the way to those
	} else if a.any.Load() != nil && now > 0 {
		now = 1 << bits.Len(uint(len(a.clients)-1)) // not each one that comes and goes
	}
	if now != a.told {
		a.told = now
		t.wanted(a.name, now)
	}
}

// alone tells whether the address has its own links to other nodes, and not those of an audience.
func (a *address) alone() bool { return a.temporary != "" || a.any.Load() != nil }

// add makes messages to an address go to a client as well.
func (t *table) add(name string, o *outlet) *address {
	a := t.insert(name, o)
	a.changed()
	return a
}

// changed is to be called without the table's lock when somebody has come or gone.
func (a *address) changed() {
	if x := a.any.Load(); x != nil {
		x.changed()
	}
}

func (t *table) insert(name string, o *outlet) *address {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.acquireLocked(name)
	a.clients = append(a.clients[:len(a.clients):len(a.clients)], o)
	t.routeLocked(a)
	t.tellLocked(a)
	return a
}

// remove undoes add.
func (t *table) remove(name string, o *outlet) {
	if a := t.takeOut(name, o); a != nil {
		a.changed()
	}
}

func (t *table) takeOut(name string, o *outlet) *address {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := t.addresses[name]
	if a == nil || !slices.Contains(a.clients, o) {
		return nil
	}
	a.clients = slices.DeleteFunc(slices.Clone(a.clients), func(x *outlet) bool { return x == o })
	t.routeLocked(a)
	t.tellLocked(a)
	t.releaseLocked(a)
	return a
}

// wantedAt notes how many of another node's clients receive from an address, about; 0: none.
func (t *table) wantedAt(node, name string, consumers uint64) {
	begin := consumers > 0
	t.mu.Lock()
	a := t.addresses[name]
	had := a != nil && slices.Contains(a.others.all(), node)
	if had == begin && (!had || max(a.crowds[node], 1) == int(consumers)) {
		t.mu.Unlock()
		return
	}
	if begin && !had {
		a = t.acquireLocked(name)
	}
	if delete(a.crowds, node); consumers > 1 {
		if a.crowds == nil {
			a.crowds = map[string]int{}
		}
		a.crowds[node] = int(min(consumers, math.MaxInt32))
	}
	if had != begin {
		t.gatherLocked(a, node, begin)
		t.tellDurableLocked(a)
	}
	t.routeLocked(a)
	if !begin {
		t.releaseLocked(a)
	}
	t.mu.Unlock()
	a.changed()
}

// lead sets the link to another node; nil: there is none.
func (t *table) lead(node string, link *outlet) {
	t.changing.Lock()
	t.mu.Lock()
	if link == t.links[node] {
		t.mu.Unlock()
		t.changing.Unlock()
		return
	}
	if t.links[node] = link; link == nil {
		delete(t.links, node)
	}
	t.rerouteLocked()
}

// reroute is to be called when there are other ways between nodes.
func (t *table) reroute() {
	t.changing.Lock()
	t.mu.Lock()
	t.rerouteLocked()
}

// rerouteLocked gives both locks back.
func (t *table) rerouteLocked() {
	begun := t.changeLocked()
	for _, x := range t.audiences {
		t.leadLocked(x)
	}
	busy := len(t.stale) > 0
	t.stale = t.stale[:0]
	for a := range t.afar {
		if a.temporary != "" {
			t.routeLocked(a)
		} else {
			t.stale = append(t.stale, a)
		}
	}
	refresh := !busy && len(t.stale) > 0
	t.junctions.Store(&junctions{})
	t.mu.Unlock()
	for _, x := range begun {
		x.begin()
	}
	t.changing.Unlock()
	if refresh {
		t.later(t.refresh)
	}
}

// refresh finds anew where the messages of addresses go of which each is for one consumer, a few at a time: others need the table meanwhile, and the protocol the
// goroutine. Until it is an address's turn its messages go by links that there were, and wait if these are gone.
func (t *table) refresh() {
	const atATime = 50
	t.mu.Lock()
	some := t.stale[max(len(t.stale)-atATime, 0):]
	for _, a := range some {
		if a.users > 0 {
			t.routeLocked(a)
		}
	}
	some = slices.Clone(some)
	clear(t.stale[len(t.stale)-len(some):])
	t.stale = t.stale[:len(t.stale)-len(some)]
	more := len(t.stale) > 0
	t.mu.Unlock()
	for _, a := range some {
		a.changed()
	}
	if more {
		t.later(t.refresh)
	}
}

// withReceivers lists the addresses that clients of this node receive from, but temporary ones.
func (t *table) withReceivers() (list []*address) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, a := range t.addresses {
		if len(a.clients) > 0 && a.temporary == "" {
			list = append(list, a)
		}
	}
	return list
}

// find looks for an address in use; nil if it is not.
func (t *table) find(name string) *address {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.addresses[name]
}

// anycastAt finds what an address in use has of which each message goes to one only; else nil.
func (t *table) anycastAt(name string) *anycast {
	if a := t.find(name); a != nil {
		return a.any.Load()
	}
	return nil
}

// redistribute looks again who gets the messages of each address: the policies have changed.
func (t *table) redistribute() {
	type change struct{ before, after *anycast }
	var changes []change
	t.mu.Lock()
	for _, a := range t.addresses {
		before := a.any.Load()
		if a.temporary != "" {
			continue
		}
		after := t.anycast(a)
		if (before == nil) == (after == nil) && (before == nil || before.balanced == after.balanced) {
			continue
		}
		a.any.Store(after)
		t.routeLocked(a)
		t.tellLocked(a)
		changes = append(changes, change{before, after})
	}
	t.mu.Unlock()
	for _, c := range changes {
		if c.before == nil {
			continue
		}
		for _, p := range c.before.end() {
			if c.after != nil {
				c.after.watch(p, true)
			}
			p.resize()
		}
	}
}
