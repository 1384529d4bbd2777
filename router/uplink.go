package router

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/store"
)

// Edge makes a router an edge: it hangs below another node, and knows nothing of the network behind that.
type Edge struct {
	// Uplinks are where nodes listen that it may hang below, host:port, the best first. It has a connection to one at a time, and goes back to a better one.
	Uplinks []string
	// Incarnation is higher at each start of the node.
	Incarnation uint64
	// Read reads what the other side's Store.Policies gave.
	Read func(policies []byte) (Policies, error)
}

// Policies are what an edge knows of addresses by itself. See Store.
type Policies interface {
	Unrouted(address string) store.Unrouted
	EndToEnd(address string) bool
	Distribution(address string) store.Distribution
	Deduplication(address string) store.Deduplication
	// Refuses says that an edge which is cut off refuses what is published to address, in place of giving it to its own clients alone.
	Refuses(address string) bool
}

// uplink is what an edge has in place of other nodes and of a memory: the node above it. What its clients receive from, publish and subscribe to durably is told there, by
// links that stand for theirs (edgelinks.go). When the connection is lost the same is told to the next one, and clients notice nothing: what has no answer yet is sent
// again, by its number, and durable subscribers go on with what they have (2.6.13).
type uplink struct {
	router   *Router
	cfg      *Edge
	producer [16]byte
	above    atomic.Pointer[ascent]   // the connection; nil: there is none
	policies atomic.Pointer[Policies] // nil: not told yet
	number   atomic.Uint64            // of the last publish
	ascents  atomic.Uint64            // so many connections were made, or tried
	said     atomic.Int64             // bytes of what clients have decided and is not committed
	alone    alone
	state    EdgeState
	anycast  *edgeAnycast
	informed atomic.Bool // the policies are the cluster's, although perhaps old
	queues   queueLookups
	climbs   sync.WaitGroup // connections, and those who try to make some

	onPolicy, onChange func()
	onQueue            func(address string)
	betterEvery        time.Duration // set before run

	mu        sync.Mutex
	wants     map[string]bool   // of all clients
	news      map[string]bool   // of these, and of those no longer, what is to be told
	failures  map[string]string // why each uplink does not do, as far as it was tried (uplink.failed)
	later     map[key]store.EndEvent
	gone      map[string]map[string]bool // ascent.key -> temporary addresses that have ended, of which it is to be told
	addresses map[string]*upward
	large     map[*upLarge]struct{}
	subs      map[*upSubscription]struct{}
	holders   map[key]*upSubscription // of these, the last that has asked for each subscription that is one link's
	links     uint64                  // made so far
}

func newUplink(r *Router) *uplink {
	e := r.cfg.Edge
	u := &uplink{router: r, cfg: e, producer: keyOf("edge", r.cfg.Node, fmt.Sprint(e.Incarnation)),
		wants: map[string]bool{}, news: map[string]bool{}, later: map[key]store.EndEvent{}, gone: map[string]map[string]bool{},
		addresses: map[string]*upward{}, large: map[*upLarge]struct{}{}, failures: map[string]string{}, subs: map[*upSubscription]struct{}{}, holders: map[key]*upSubscription{}}
	u.state, u.anycast = noEdgeState{}, newEdgeAnycast(u)
	u.informed.Store(true)
	u.alone.after = aloneAfter
	u.alone.begin(time.Now())
	u.betterEvery = betterEvery
	return u
}

// send hands a body to the waypoint of another node.
func (u *uplink) send(to string, content []byte) bool {
	a := u.above.Load()
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.bodies.send(u.router, behind(u.router.cfg.Node, to), content)
}

// surroundings is what the node above has told of the network.
func (u *uplink) surroundings() *around {
	if a := u.above.Load(); a != nil {
		if x := a.around.Load(); x != nil {
			return x
		}
	}
	return &around{}
}

// police takes in policies; a network without a memory has none. A partitioned interior router may have old policies,
// or only those of its configuration file, so the edge uses them only if it has no others and never persists them.
func (u *uplink) police(document []byte, current bool) error {
	if len(document) == 0 || !current && u.informed.Load() && u.policies.Load() != nil {
		return nil
	}
	p, err := u.cfg.Read(document)
	if err != nil {
		return err
	}
	u.policies.Store(&p)
	u.onPolicy()
	if !current {
		return nil
	}
	u.informed.Store(true)
	return u.state.SetPolicies(document)
}

// begin takes a connection into use: all that clients have under way goes on by it.
func (u *uplink) begin(a *ascent) {
	u.router.cfg.Logger.Info("a node above is connected", "node", a.name, "address", a.address)
	u.mu.Lock()
	clear(u.news)
	for name := range u.wants {
		u.news[name] = true
	}
	u.mu.Unlock()
	u.above.Store(a) // from now on whoever has something to say attaches by himself
	u.queues.resend()
	u.flush(nil)
	u.router.nodes.changed()
	addresses, subs, large := u.underWay()
	for _, x := range addresses {
		x.ascend()
	}
	for _, x := range subs {
		x.ascend()
	}
	for _, x := range large {
		x.ascend()
	}
	u.alone.end()
	u.onChange()       // what was withheld may go
	if a.gone.Load() { // perhaps before it was taken into use
		u.above.CompareAndSwap(a, nil)
		u.alone.begin(time.Now())
	}
}

// underWay is all that clients have there.
func (u *uplink) underWay() ([]*upward, []*upSubscription, []*upLarge) {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Collect(maps.Values(u.addresses)), slices.Collect(maps.Keys(u.subs)), slices.Collect(maps.Keys(u.large))
}

// wanted tells that clients begin or end to receive from an address.
func (u *uplink) wanted(name string, clients uint64) {
	begin := clients > 0
	u.mu.Lock()
	if u.news[name] = begin; begin {
		u.wants[name] = true
	} else if delete(u.wants, name); u.above.Load() == nil {
		delete(u.news, name) // the next node above knows of none
	}
	u.mu.Unlock()
	u.flush(nil)
}

// flush tells the state of the moment, as far as there is credit.
func (u *uplink) flush(b *endpoint.Batch) {
	a := u.above.Load()
	if a == nil {
		return
	}
	u.queues.flush(a, b)
	u.mu.Lock()
	defer u.mu.Unlock()
	gone := u.gone[a.key()]
	for len(u.news) > 0 || len(u.later) > 0 || len(gone) > 0 {
		c := fromEdge{Wants: some(u.news, 500), Later: some(u.later, 500), Gone: some(gone, 500)}
		if !a.say(&c, b) {
			return
		}
		for name := range c.Wants {
			delete(u.news, name)
		}
		for who := range c.Later {
			delete(u.later, who)
		}
		for name := range c.Gone {
			delete(gone, name)
		}
	}
}

// look has what waits looked at. Router.tick calls it.
func (u *uplink) look(now time.Time) {
	was, long := u.alone.is.Load(), u.alone.long.Load()
	alone := u.alone.look(now)
	if alone != was || long != u.alone.long.Load() {
		u.onChange() // what waits may be refused now
	}
	if alone && !was {
		u.router.cfg.Logger.Warn("this edge is cut off: its clients have only each other", "uplinks", u.cfg.Uplinks)
	}
	u.queues.expire(now)
	addresses, subs, large := u.underWay()
	idle := idleUpward
	if len(addresses) > manyUpward {
		idle = idleMany
	}
	held := u.router.held.addresses()
	for _, w := range addresses {
		if w.look(now, alone, held[w.name], idle) {
			u.mu.Lock()
			delete(u.addresses, w.name)
			u.alone.words.Delete(w.name)
			u.mu.Unlock()
		}
	}
	u.anycast.refresh(subs, alone)
	for _, x := range subs {
		x.look(now)
	}
	for _, x := range large {
		x.look(now, alone)
	}
	if a := u.above.Load(); a != nil {
		a.asking.look(now)
		u.state.Report()
	}
}

// drain waits until all is said, when the clients have left.
func (u *uplink) drain() {
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		addresses, subs, large := u.underWay()
		u.mu.Lock()
		busy := len(subs) > 0 || len(large) > 0 || len(u.later) > 0
		u.mu.Unlock()
		busy = busy || u.router.held.waiting() > 0 // presettled ones: their publishers need not be there
		for _, w := range addresses {
			w.mu.Lock()
			busy = busy || w.head < len(w.all)
			w.mu.Unlock()
		}
		if !busy || u.above.Load() == nil {
			return
		}
	}
}
