package edge

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
	"github.com/posthouse/posthouse/router/store"
)

// Edge makes a router an edge: it hangs below another node, and knows nothing of the network behind that.
type Edge struct {
	// Uplinks are where nodes listen that it may hang below, host:port, the best first. It has a connection to one at a time, and goes back to a better one.
	Uplinks []string
	// Incarnation is higher at each start of the node.
	Incarnation uint64
	// DecodePolicies reads what the other side's Store.Policies gave.
	DecodePolicies func(policies []byte) (Policies, error)
}

// Config configures an uplink. All fields are required.
type Config struct {
	Edge
	Local     *wire.Local
	Forwarder *forward.Forwarder
	// Dial connects to an interior router at host:port.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Deliver receives the waypoint packets for this router. It must not block.
	Deliver func(from string, packet []byte)
	// OnChange is called when the result of Resolve or Reachable may have changed. It must not block.
	OnChange func()
}

// Policies are what an edge knows of addresses by itself. See Store.
type Policies interface {
	Unrouted(address string) store.Unrouted
	EndToEnd(address string) bool
	Distribution(address string) store.Distribution
	Deduplication(address string) store.Deduplication
	// RejectsIsolated says that an edge which is cut off refuses what is published to address, in place of giving it to its own clients alone.
	RejectsIsolated(address string) bool
}

// Uplink is what an edge has in place of other nodes and of a memory: the node above it. What its clients receive from, publish and subscribe to durably is told there, by
// links that stand for theirs (edgelinks.go). When the connection is lost the same is told to the next one, and clients notice nothing: what has no answer yet is sent
// again, by its number, and durable subscribers go on with what they have (2.6.13).
type Uplink struct {
	cfg          Config
	local        *wire.Local
	fwd          *forward.Forwarder
	producer     [16]byte
	conn         atomic.Pointer[uplinkConn] // the connection; nil: there is none
	policies     atomic.Pointer[Policies]   // nil: not told yet
	number       atomic.Uint64              // of the last publish
	connSeq      atomic.Uint64              // so many connections were made, or tried
	outcomeBytes atomic.Int64               // bytes of what clients have decided and is not committed
	partition    partitionState
	state        EdgeState
	anycast      *localAnycast
	hasPolicies  atomic.Bool // the policies are the cluster's, although perhaps old
	queues       queueLookups
	wg           sync.WaitGroup // connections, and those who try to make some

	onPolicy, onChange func()
	onQueue            func(address string)
	failbackInterval   time.Duration // set before run

	mu              sync.Mutex
	interest        map[string]bool   // of all clients
	interestUpdates map[string]bool   // of these, and of those no longer, what is to be told
	failures        map[string]string // why each uplink does not do, as far as it was tried (uplink.failed)
	endedUpdates    map[wire.Digest]store.EndEvent
	deletedUpdates  map[string]map[string]bool // ascent.key -> temporary addresses that have ended, of which it is to be told
	publishers      map[string]*uplinkPublisher
	large           map[*largePublish]struct{}
	subs            map[*subscription]struct{}
	holders         map[wire.Digest]*subscription // of these, the last that has asked for each subscription that is one link's
	links           uint64                        // made so far
}

// New returns an uplink that is disconnected until run is called.
func New(cfg Config) *Uplink {
	u := &Uplink{cfg: cfg, local: cfg.Local, fwd: cfg.Forwarder, producer: wire.DigestOf("edge", cfg.Local.Node, fmt.Sprint(cfg.Incarnation)),
		interest: map[string]bool{}, interestUpdates: map[string]bool{}, endedUpdates: map[wire.Digest]store.EndEvent{}, deletedUpdates: map[string]map[string]bool{},
		publishers: map[string]*uplinkPublisher{}, large: map[*largePublish]struct{}{}, failures: map[string]string{}, subs: map[*subscription]struct{}{}, holders: map[wire.Digest]*subscription{}}
	u.state, u.anycast = noState{}, newLocalAnycast(u)
	u.hasPolicies.Store(true)
	u.partition.timeout = disconnectTimeout
	u.partition.begin(time.Now())
	u.failbackInterval = failbackInterval
	return u
}

// SendPacket hands a body to the waypoint of another node.
func (u *Uplink) SendPacket(to string, content []byte) bool {
	a := u.conn.Load()
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.packets.Send(u.local, wire.PacketHeader(u.local.Node, to), content)
}

// view is what the node above has told of the network.
func (u *Uplink) view() *wire.NetworkView {
	if a := u.conn.Load(); a != nil {
		if x := a.view.Load(); x != nil {
			return x
		}
	}
	return &wire.NetworkView{}
}

// setPolicies takes in policies; a network without a memory has none. A partitioned interior router may have old policies,
// or only those of its configuration file, so the edge uses them only if it has no others and never persists them.
func (u *Uplink) setPolicies(document []byte, current bool) error {
	if len(document) == 0 || !current && u.hasPolicies.Load() && u.policies.Load() != nil {
		return nil
	}
	p, err := u.cfg.DecodePolicies(document)
	if err != nil {
		return err
	}
	u.policies.Store(&p)
	u.onPolicy()
	if !current {
		return nil
	}
	u.hasPolicies.Store(true)
	return u.state.SetPolicies(document)
}

// activate takes a connection into use: all that clients have under way goes on by it.
func (u *Uplink) activate(a *uplinkConn) {
	u.local.Logger.Info("a node above is connected", "node", a.name, "address", a.address)
	u.mu.Lock()
	clear(u.interestUpdates)
	for name := range u.interest {
		u.interestUpdates[name] = true
	}
	u.mu.Unlock()
	u.conn.Store(a) // from now on whoever has something to say attaches by himself
	u.queues.resend()
	u.flush(nil)
	u.cfg.OnChange()
	addresses, subs, large := u.snapshot()
	for _, x := range addresses {
		x.attach()
	}
	for _, x := range subs {
		x.attach()
	}
	for _, x := range large {
		x.attach()
	}
	u.partition.end()
	u.onChange()         // what was withheld may go
	if a.closed.Load() { // perhaps before it was taken into use
		u.conn.CompareAndSwap(a, nil)
		u.partition.begin(time.Now())
	}
}

// snapshot is all that clients have there.
func (u *Uplink) snapshot() ([]*uplinkPublisher, []*subscription, []*largePublish) {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Collect(maps.Values(u.publishers)), slices.Collect(maps.Keys(u.subs)), slices.Collect(maps.Keys(u.large))
}

// SetInterest tells that clients begin or end to receive from an address.
func (u *Uplink) SetInterest(name string, clients uint64) {
	begin := clients > 0
	u.mu.Lock()
	if u.interestUpdates[name] = begin; begin {
		u.interest[name] = true
	} else if delete(u.interest, name); u.conn.Load() == nil {
		delete(u.interestUpdates, name) // the next node above knows of none
	}
	u.mu.Unlock()
	u.flush(nil)
}

// flush tells the state of the moment, as far as there is credit.
func (u *Uplink) flush(b *endpoint.Batch) {
	a := u.conn.Load()
	if a == nil {
		return
	}
	u.queues.flush(a, b)
	u.mu.Lock()
	defer u.mu.Unlock()
	gone := u.deletedUpdates[a.key()]
	for len(u.interestUpdates) > 0 || len(u.endedUpdates) > 0 || len(gone) > 0 {
		c := wire.FromEdge{Interest: wire.Chunk(u.interestUpdates, 500), Ended: wire.Chunk(u.endedUpdates, 500), Deleted: wire.Chunk(gone, 500)}
		if !a.sendControl(&c, b) {
			return
		}
		wire.DeleteChunk(u.interestUpdates, c.Interest)
		wire.DeleteChunk(u.endedUpdates, c.Ended)
		wire.DeleteChunk(gone, c.Deleted)
	}
}

// Tick has what waits looked at. Router.tick calls it.
func (u *Uplink) Tick(now time.Time) {
	was, long := u.partition.disconnected.Load(), u.partition.expired.Load()
	alone := u.partition.update(now)
	if alone != was || long != u.partition.expired.Load() {
		u.onChange() // what waits may be refused now
	}
	if alone && !was {
		u.local.Logger.Warn("this edge is cut off: its clients have only each other", "uplinks", u.cfg.Uplinks)
	}
	u.queues.expire(now)
	addresses, subs, large := u.snapshot()
	idle := idleTimeout
	if len(addresses) > manyPublishers {
		idle = idleTimeoutMany
	}
	held := u.fwd.BlockedAddresses()
	for _, w := range addresses {
		if w.tick(now, alone, held[w.name], idle) {
			u.mu.Lock()
			delete(u.publishers, w.name)
			u.partition.statuses.Delete(w.name)
			u.mu.Unlock()
		}
	}
	u.anycast.refresh(subs, alone)
	for _, x := range subs {
		x.tick(now)
	}
	for _, x := range large {
		x.tick(now, alone)
	}
	if a := u.conn.Load(); a != nil {
		a.attaches.expire(now)
		u.state.Report()
	}
}

// Drain waits until all is said, when the clients have left.
func (u *Uplink) Drain() {
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		addresses, subs, large := u.snapshot()
		u.mu.Lock()
		busy := len(subs) > 0 || len(large) > 0 || len(u.endedUpdates) > 0
		u.mu.Unlock()
		busy = busy || u.fwd.BlockedRoutes() > 0 // presettled ones: their publishers need not be there
		for _, w := range addresses {
			w.mu.Lock()
			busy = busy || w.head < len(w.all)
			w.mu.Unlock()
		}
		if !busy || u.conn.Load() == nil {
			return
		}
	}
}

// Resolve returns the router that serves an address, as last reported by the interior router.
func (u *Uplink) Resolve(address string) (node string, ok bool) {
	node, ok = u.view().Serves[address]
	return node, ok
}

// Reachable returns the interior routers that can be reached through the current connection.
func (u *Uplink) Reachable() []string { return u.view().Nodes }

// Parent returns the name of the interior router, or "" while the edge is disconnected.
func (u *Uplink) Parent() string {
	if a := u.conn.Load(); a != nil {
		return a.name
	}
	return ""
}

// PartitionedSince returns since when the edge has been disconnected or its interior router has had no quorum. It returns
// the zero time if neither is the case.
func (u *Uplink) PartitionedSince() time.Time {
	if a := u.conn.Load(); a != nil {
		if since := a.partitionedAt.Load(); since > 0 {
			return time.UnixMilli(since)
		}
	}
	u.partition.mu.Lock()
	defer u.partition.mu.Unlock()
	return u.partition.since
}

// CurrentPolicies returns the cluster's policies as last received or loaded, or nil.
func (u *Uplink) CurrentPolicies() Policies {
	if p := u.policies.Load(); p != nil {
		return *p
	}
	return nil
}

// IsAnycast reports whether the policies make an address Closest or Balanced.
func (u *Uplink) IsAnycast(address string) bool {
	p := u.policies.Load()
	return p != nil && (*p).Distribution(address).Anycast()
}
