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

	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Options holds the settings of an edge router, which attaches to one interior router and takes no part in routing.
type Options struct {
	// Uplinks are the host:port addresses of interior routers, in order of preference. The edge is connected to one router at a
	// time, and fails back when a preferred router is available again.
	Uplinks []string
	// Incarnation must increase with each start of the node.
	Incarnation uint64
	// DecodePolicies decodes the result of the interior router's store.Store.Policies.
	DecodePolicies func(policies []byte) (Policies, error)
}

// Config configures an uplink. All fields are required.
type Config struct {
	Options
	Local     *wire.Local
	Forwarder *forward.Forwarder
	// Dial connects to an interior router at host:port.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Deliver receives the waypoint packets (internal traffic of the replicated store) for this router. It must not block.
	Deliver func(from string, packet []byte)
	// OnChange is called when the result of Resolve or Reachable may have changed. It must not block.
	OnChange func()
	// FinishTimeout is how long clients may take to settle their deliveries before the edge moves to a better router.
	FinishTimeout time.Duration
}

// Policies are the address policies that an edge applies locally. Except for RejectsIsolated, each method means the same as the
// store.Store method of that name.
type Policies interface {
	Unrouted(address string) store.Unrouted
	EndToEnd(address string) bool
	RejectsInOutage(address string) bool
	KeepsBacklogs() bool
	CapsFor(user string) model.UserCaps
	Distribution(address string) store.Distribution
	Brokered(address string) store.BrokerMode
	Deduplication(address string) store.Deduplication
	// RejectsIsolated reports whether a disconnected edge rejects publishes to address, instead of delivering the messages only
	// to local clients.
	RejectsIsolated(address string) bool
}

// Uplink is an edge router's connection to the network, through one interior router at a time. To the rest of the edge, the
// Uplink looks like a message store, but it passes publishes and subscriptions on to the interior router. It implements
// store.Store, forward.Upstream and publisher.Uplink.
//
// Lock order: uplinkPublisher.mu and subscription.mu are taken before Uplink.mu.
type Uplink struct {
	cfg      Config
	local    *wire.Local
	fwd      *forward.Forwarder
	producer [16]byte
	conn     atomic.Pointer[uplinkConn] // the active connection, or nil
	policies atomic.Pointer[Policies]   // nil until received or loaded
	number   atomic.Uint64              // sequence number of the last publish
	connSeq  atomic.Uint64
	// For each user, the bytes that wait to be written to that user's receivers.
	unwritten account.Registry[*endpoint.Budget, atomic.Int64]
	partition partitionState
	state     State
	anycast   *localAnycast
	// hasPolicies is false if the edge found no persisted policies at its start (see SetState), and no interior router with a
	// quorum has sent any since. Uplink.policies is then nil, or came from a router without a quorum.
	hasPolicies atomic.Bool
	received    atomic.Bool // an interior router with a quorum has sent policies since the edge started
	queues      queueLookups
	wg          sync.WaitGroup // goroutines of connections and dials

	onPolicy, onChange func()
	onQueue            func(address string)
	failbackInterval   time.Duration // set before Run

	mu              sync.Mutex
	interest        map[string]bool   // the addresses that local clients receive from
	interestUpdates map[string]bool   // changes to Uplink.interest that are not sent yet
	failures        map[string]string // the last kind of failure by uplink address; see logFailure
	// endedUpdates holds the unsent reports that a subscriber's session or connection has ended; see sendEnded.
	endedUpdates map[wire.Digest]store.EndEvent
	// deletedUpdates holds the edge's temporary addresses whose deletion is not reported yet. There is one set for each open
	// connection, by uplinkConn.key.
	deletedUpdates map[string]map[string]bool
	publishers     map[publisherKey]*uplinkPublisher
	large          map[*largePublish]struct{}
	subs           map[*subscription]struct{}
	holders        map[wire.Digest]*subscription // the newest link on each durable subscription
	links          uint64                        // counts links, for unique names
}

// New returns an uplink that is disconnected until Run is called.
func New(cfg Config) *Uplink {
	u := &Uplink{cfg: cfg, local: cfg.Local, fwd: cfg.Forwarder,
		producer: wire.DigestOf("edge", cfg.Local.Node, fmt.Sprint(cfg.Incarnation)),
		interest: map[string]bool{}, interestUpdates: map[string]bool{},
		endedUpdates: map[wire.Digest]store.EndEvent{}, deletedUpdates: map[string]map[string]bool{},
		publishers: map[publisherKey]*uplinkPublisher{}, large: map[*largePublish]struct{}{},
		failures: map[string]string{}, subs: map[*subscription]struct{}{}, holders: map[wire.Digest]*subscription{}}
	u.state = noState{}
	u.anycast = newLocalAnycast(u)
	u.hasPolicies.Store(true)
	u.partition.timeout = disconnectTimeout
	u.partition.begin(time.Now())
	u.failbackInterval = failbackInterval
	return u
}

// SendPacket queues a copy of a waypoint packet for another node. It returns false if there is no connection or the queue is
// full. An edge sends only administrative requests and no Raft traffic, so it needs no separate link for each Raft group.
func (u *Uplink) SendPacket(to string, content []byte) bool {
	a := u.conn.Load()
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.packets.Send(u.local, wire.NoGroup, wire.PacketHeader(u.local.Node, to), content)
}

// view returns the interior router's view of the network, which is empty while there is no connection.
func (u *Uplink) view() *wire.NetworkView {
	if a := u.conn.Load(); a != nil {
		if x := a.view.Load(); x != nil {
			return x
		}
	}
	return &wire.NetworkView{}
}

// setPolicies applies a policy document from the interior router. The document is empty in a network without a store.
//
// current is false if the interior router has no quorum. That router may have outdated policies, or only those of its own
// configuration. The edge never persists such a document, and uses it only if the edge does not have the cluster's policies yet.
func (u *Uplink) setPolicies(document []byte, current bool) error {
	if len(document) == 0 {
		u.received.Store(true)
		u.onPolicy()
		return nil
	}
	if !current && u.hasPolicies.Load() && u.policies.Load() != nil {
		// The edge already has the cluster's policies, which may be newer than this partitioned router's policies.
		return nil
	}
	p, err := u.cfg.DecodePolicies(document)
	if err != nil {
		return err
	}
	u.policies.Store(&p)
	if current {
		u.received.Store(true)
	}
	u.onPolicy()
	if !current {
		return nil
	}
	u.hasPolicies.Store(true)
	return u.state.SetPolicies(document)
}

// activate puts a new connection into use, and attaches all publishers and subscriptions on that connection.
func (u *Uplink) activate(a *uplinkConn) {
	u.local.Logger.Info("connected to interior router", "node", a.name, "address", a.address)
	u.mu.Lock()
	// The new interior router does not know which addresses local clients receive from, so send all of them instead of only the
	// unsent changes.
	clear(u.interestUpdates)
	maps.Copy(u.interestUpdates, u.interest)
	u.mu.Unlock()
	u.conn.Store(a) // from here on, new publishers and subscriptions attach themselves
	u.queues.resend()
	u.flush(nil)
	u.cfg.OnChange()
	publishers, subs, large := u.snapshot()
	for _, x := range publishers {
		x.attach()
	}
	for _, x := range subs {
		x.attach()
	}
	for _, x := range large {
		x.attach()
	}
	u.partition.end()
	u.onChange() // blocked publishes may proceed
	// If the connection closed before u.conn.Store above, uplinkConn.Closed did not start the outage, so start it here.
	if a.closed.Load() {
		if u.conn.CompareAndSwap(a, nil) {
			u.local.Logger.Warn("disconnected from interior router", "node", a.name, "error", "the connection ended before it was used")
		}
		u.partition.begin(time.Now())
	}
}

func (u *Uplink) snapshot() ([]*uplinkPublisher, []*subscription, []*largePublish) {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Collect(maps.Values(u.publishers)), slices.Collect(maps.Keys(u.subs)), slices.Collect(maps.Keys(u.large))
}

// SetInterest implements forward.Upstream.
func (u *Uplink) SetInterest(name string, clients uint64) {
	interested := clients > 0
	u.mu.Lock()
	u.interestUpdates[name] = interested
	if interested {
		u.interest[name] = true
	} else {
		delete(u.interest, name)
		if u.conn.Load() == nil {
			// No update is needed, because the next interior router starts without any of the edge's addresses.
			delete(u.interestUpdates, name)
		}
	}
	u.mu.Unlock()
	u.flush(nil)
}

// flush sends the pending queue lookups, interestUpdates, endedUpdates and deletedUpdates on the active connection, while the
// control link has credit.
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
		c := wire.FromEdge{Interest: wire.Chunk(u.interestUpdates), Ended: wire.Chunk(u.endedUpdates),
			Deleted: wire.Chunk(gone)}
		if !a.sendControl(&c, b) {
			// Keep the remaining updates. uplinkConn.Credit calls flush again when the link gets credit.
			return
		}
		wire.DeleteChunk(u.interestUpdates, c.Interest)
		wire.DeleteChunk(u.endedUpdates, c.Ended)
		wire.DeleteChunk(gone, c.Deleted)
	}
}

// Tick applies all timeouts. It must be called periodically.
func (u *Uplink) Tick(now time.Time) {
	was := u.partition.disconnected.Load()
	expired := u.partition.expired.Load()
	disconnected := u.partition.update(now)
	if disconnected != was || expired != u.partition.expired.Load() {
		u.onChange() // blocked publishes may now be admitted or rejected
	}
	if disconnected && !was {
		u.local.Logger.Warn("edge is disconnected: its clients can reach only each other", "uplinks", u.cfg.Uplinks)
	}
	u.queues.expire(now)
	publishers, subs, large := u.snapshot()
	idle := idleTimeout
	if len(publishers) > manyPublishers {
		idle = idleTimeoutMany
	}
	blocked := u.fwd.Publishers.BlockedAddresses()
	// The first user who publishes to an address gets the primary uplinkPublisher, and each further user gets a secondary one.
	shared := map[string]bool{} // addresses with a secondary publisher
	for _, up := range publishers {
		if up.secondary {
			shared[up.address] = true
		}
	}
	for _, up := range publishers {
		if up.tick(now, disconnected, blocked[up.address], up.idleLimit(idle, shared[up.address])) {
			u.mu.Lock()
			delete(u.publishers, up.publisherKey)
			if !up.secondary {
				// Only the primary publisher's link kept the address's status up to date.
				u.partition.statuses.Delete(up.address)
			}
			u.mu.Unlock()
		}
	}
	u.anycast.refresh(subs, disconnected)
	for _, x := range subs {
		x.tick(now)
	}
	for _, x := range large {
		x.tick(now, disconnected)
	}
	if a := u.conn.Load(); a != nil {
		a.attaches.expire(now)
		u.state.Report()
	}
}

// Drain waits up to five seconds for the outstanding publishes and detaches, after the clients have left. It returns at
// once if there is no connection.
func (u *Uplink) Drain() {
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end); time.Sleep(5 * time.Millisecond) {
		publishers, subs, large := u.snapshot()
		u.mu.Lock()
		busy := len(subs) > 0 || len(large) > 0 || len(u.endedUpdates) > 0
		u.mu.Unlock()
		// A presettled message that waits for admission is kept after its client has left, so wait for such messages too.
		busy = busy || u.fwd.Publishers.BlockedRoutes() > 0
		for _, up := range publishers {
			up.mu.Lock()
			busy = busy || up.queue.Len() > 0
			up.mu.Unlock()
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

// PartitionedSince returns when the edge lost its connection, or when the interior router lost its quorum. The result is the zero
// time if the edge is connected to a router with a quorum.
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
