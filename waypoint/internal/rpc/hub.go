package rpc

import (
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/storage/tick"
)

// Config configures a Hub. Network and Logger are required.
type Config struct {
	Network Network
	Logger  *slog.Logger
	// Authorize, if set, is called with each request and each Hello. A non-nil result refuses the request or the session.
	Authorize func(from string, m proto.Message) *Error
	// IsEdge, if set, reports whether a node is an untrusted edge router. A packet from such a router may have at most BatchBytes
	// bytes, unless the packet is the response to a call.
	IsEdge func(node string) bool
	// Now returns the current time. The default is time.Now.
	Now func() time.Time
	// TimeScale speeds up tests by dividing pingInterval, sessionTimeout, stopTimeout and maxBackoff. Zero means 1.
	TimeScale int
}

// AttemptTimeout is how long a call waits for one node before retrying. A later response never reaches the caller.
const AttemptTimeout = 5 * time.Second

const (
	pingInterval   = time.Second     // how long a session may be idle before the client pings
	sessionTimeout = 3 * time.Second // ends a session that has received nothing for this long

	// The bounds of the backoff between attempts to open a session or to call a leader.
	minBackoff, maxBackoff = 50 * time.Millisecond, time.Second
)

// scaled applies Config.TimeScale to d.
func (h *Hub) scaled(d time.Duration) time.Duration {
	return d / time.Duration(max(h.cfg.TimeScale, 1))
}

// Hub is a node's endpoint for talking to the leaders of Raft groups. It carries sessions, which are ordered exchanges of
// messages between a store client and a leader, and calls, which are single requests with a response. The node's store client and
// the node's leaders share one Hub.
//
// Packets arrive on the network's goroutines. The hub's own goroutine handles timeouts, dials, and reports each ended session to
// the session's owner (a Client or Server). An owner is therefore never called back while inside a call to a Session.
type Hub struct {
	cfg       Config
	net       Network
	log       *slog.Logger
	wake      chan struct{} // capacity 1; makes the hub's goroutine check all sessions and dialers
	done      chan struct{} // closed by Close
	stopped   chan struct{} // closed when run returns
	lastSweep time.Time     // when the hub's goroutine last ran Hub.sweep; used only by that goroutine
	maxGroup  atomic.Uint32 // the highest group ID that this node knows to exist (see Hub.send); written under mu
	shards    ShardWatch

	mu                sync.Mutex
	closed            bool
	changed           chan struct{} // closed and replaced by onNetworkChange, which wakes the calls that wait to retry
	changedSinceSweep bool
	services          map[uint32]*Service    // by group
	served            map[servedKey]*Session // the sessions of this node's leaders
	dialers           map[*Dialer]struct{}
	dialed            map[uint64]*Session     // the sessions of this node's client, by ID
	handlers          map[uint32]Handler      // by group
	calls             map[uint64]*pendingCall // by ID
	probed            map[string]bool         // by node: whether both directions have worked since the last Hub.Probe
}

// servedKey identifies a session at the leader.
type servedKey struct {
	node  string
	group uint32
	id    uint64
}

// Open starts a hub, and registers the network's Receive and OnChange callbacks.
func Open(cfg Config) (*Hub, error) {
	if cfg.Network == nil || cfg.Logger == nil {
		return nil, errors.New("rpc: Config.Network and Config.Logger are required")
	}
	if cfg.Authorize == nil {
		cfg.Authorize = func(string, proto.Message) *Error { return nil }
	}
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	h := &Hub{
		cfg: cfg, net: cfg.Network, log: cfg.Logger,
		wake: make(chan struct{}, 1), done: make(chan struct{}), stopped: make(chan struct{}),
		changed:  make(chan struct{}),
		shards:   ShardWatch{shards: map[uint32]shardState{}},
		services: map[uint32]*Service{}, served: map[servedKey]*Session{},
		dialers: map[*Dialer]struct{}{}, dialed: map[uint64]*Session{},
		handlers: map[uint32]Handler{}, calls: map[uint64]*pendingCall{}, probed: map[string]bool{},
	}
	h.net.Receive(h.receive)
	h.net.OnChange(h.onNetworkChange)
	go h.run()
	return h, nil
}

// Close ends all sessions and calls, and waits for the hub's goroutine. A call to a Server or Client may still be
// running on one of the network's goroutines.
func (h *Hub) Close() {
	h.mu.Lock()
	if h.closed {
		h.mu.Unlock()
		<-h.stopped
		return
	}
	h.closed = true
	sessions := h.sessionsLocked()
	clear(h.served)
	clear(h.dialed)
	clear(h.dialers)
	services := h.services
	h.services = map[uint32]*Service{}
	close(h.done)
	h.mu.Unlock()
	for group := range services {
		h.net.Withdraw(Address(group))
	}
	for _, s := range sessions {
		s.Close("closing")
	}
	<-h.stopped
}

// ResetSessions ends the sessions of this node's leaders for which match returns true. The clients then reconnect.
func (h *Hub) ResetSessions(match func(node string, group uint32) bool, reason string) {
	h.mu.Lock()
	sessions := slices.Collect(maps.Values(h.served))
	h.mu.Unlock()
	for _, s := range sessions {
		if match(s.node, s.group) {
			s.abort(errors.New(reason), reason)
		}
	}
}

// Node returns the name of this node.
func (h *Hub) Node() string { return h.net.Node() }

// Resolve returns the node that the network believes to lead a group.
func (h *Hub) Resolve(group uint32) (node string, ok bool) { return h.net.Resolve(Address(group)) }

// addGroupLocked records that a group exists, so that Hub.send gives the group's packets their own link between nodes.
func (h *Hub) addGroupLocked(group uint32) {
	if group != NodeGroup {
		h.maxGroup.Store(max(h.maxGroup.Load(), group))
	}
}

// send sends a copy of packet to node. Each group's packets have their own link between two nodes. A group that is not known to
// exist uses the link of NodeGroup. Without that rule, a peer could send requests to invented groups, and this node would attach
// a new link for each response (G7).
func (h *Hub) send(node string, group uint32, packet []byte) bool {
	if group > h.maxGroup.Load() {
		group = NodeGroup
	}
	return h.net.Send(node, group, packet)
}

// sessionsLocked returns all sessions, with the served sessions before the dialed sessions.
func (h *Hub) sessionsLocked() []*Session {
	return slices.AppendSeq(slices.Collect(maps.Values(h.served)), maps.Values(h.dialed))
}

func (h *Hub) onNetworkChange() {
	h.mu.Lock()
	h.changedSinceSweep = true
	close(h.changed)
	h.changed = make(chan struct{})
	h.mu.Unlock()
	h.wakeUp()
}

func (h *Hub) wakeUp() { tick.Wake(h.wake) }

// run is the hub's goroutine.
func (h *Hub) run() {
	defer close(h.stopped)
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-h.done:
			return
		case <-timer.C:
		case <-h.wake:
		}
		timer.Reset(h.sweep(h.cfg.Now()))
	}
}

// sweep checks every session and dialer, and returns the time until the next sweep.
func (h *Hub) sweep(now time.Time) time.Duration {
	interval := h.scaled(pingInterval) / 2
	next := tick.Next(now, interval).Sub(now)
	// A late sweep (over 2 s after the previous sweep) means that this process was suspended or starved of CPU. The peers did not
	// cause the silence, so the session timeouts restart.
	wasPaused := !h.lastSweep.IsZero() && now.Sub(h.lastSweep) > interval+h.scaled(sessionTimeout)/2
	h.lastSweep = now
	h.watchShards(now, wasPaused)

	// Copy the sessions and dialers, because the loops below call the sessions' owners, and must not hold h.mu then.
	h.mu.Lock()
	sessions := h.sessionsLocked()
	dialers := slices.Collect(maps.Keys(h.dialers))
	networkChanged := h.changedSinceSweep
	h.changedSinceSweep = false
	h.mu.Unlock()

	for _, s := range sessions {
		if wasPaused {
			s.mu.Lock()
			s.lastReceived = now
			s.mu.Unlock()
		}
		s.checkAlive(now)
		if s.dir == toLeader && networkChanged {
			s.checkLeader()
		}
		// Remove each ended session, and notify its owner. The method that ended the session could not do so, because a Session's
		// methods never call the owner.
		switch err := s.failure(); {
		case err == nil:
		case s.dir == toLeader:
			h.removeDialed(s, now, err)
		default:
			h.removeServed(s)
			s.notifyClosed()
		}
	}
	// The dialers come last, so that a session that was just removed can be replaced in the same sweep.
	for _, d := range dialers {
		if wait := d.maybeDial(now, networkChanged); wait > 0 {
			next = min(next, wait)
		}
	}
	return next
}

// newID returns a random, non-zero ID for a session or a call.
func newID() uint64 {
	for {
		if id := rand.Uint64(); id != 0 {
			return id
		}
	}
}
