package peerset

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/tick"
)

// ErrNotAdded means that a peer has refused this node, because this node is not a member of the peer's cluster. It is public as
// raft.ErrNotAdded.
var ErrNotAdded = errors.New("the peer does not list this node as a member")

// Set holds the peers that this node polls for their status, and their latest responses. The peers are the other nodes in the
// Roster (the cluster's member list), and the contacts. A contact is a node that is listed in raft.Config.Peers but not in the
// Roster, and is polled only to learn of a newer Roster.
type Set struct {
	ctx         context.Context
	liveTimeout time.Duration
	poll        func(*Peer) // polls a peer until its context ends
	wg          sync.WaitGroup

	mu      sync.Mutex
	peers   map[string]*Peer
	arrived chan struct{} // closed and replaced when a poll succeeds or fails
}

// Peer is one node at one address. A node that changes its address, or is removed and added again, becomes a new Peer. The
// exported fields never change.
type Peer struct {
	Name, Address string
	since         uint64          // the Roster version that added the node; changes if the node is added again
	Member        bool            // false for a contact
	Wake          chan struct{}   // requests an immediate poll
	Ctx           context.Context // canceled when the peer leaves the set
	cancel        context.CancelFunc

	state State // guarded by Set.mu
}

// State is a copy of the result of polling a peer.
type State struct {
	Name, Address string

	Last      *membership.NodeStatus // the latest response, or nil
	Requested time.Time              // when the request for Last was sent
	Received  time.Time              // when Last arrived; without a response, when the peer was added
	Since     time.Time              // when uninterrupted contact with the peer's current process began
	Live      bool                   // Last arrived within liveTimeout; computed when the State is copied

	Err      string // why the last poll has failed, or ""
	Refused  bool   // Err is a refusal by either side, not a failure to connect
	NotAdded bool   // Err is ErrNotAdded
	failed   time.Time
}

// New returns an empty set. A peer counts as live for liveTimeout after a response. poll runs on a separate goroutine for each
// peer, and must return when Peer.Ctx ends. Peer.Ctx is derived from ctx.
func New(ctx context.Context, liveTimeout time.Duration, poll func(*Peer)) *Set {
	return &Set{ctx: ctx, liveTimeout: liveTimeout, poll: poll, arrived: make(chan struct{})}
}

// Update starts and stops pollers so that the set holds the given nodes.
func (ps *Set) Update(members, contacts []membership.Peer) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	next := map[string]*Peer{}
	for i, want := range slices.Concat(members, contacts) {
		p := ps.peers[want.Name]
		member := i < len(members)
		if p == nil || p.Address != want.Address || p.since != want.Since || p.Member != member {
			p = &Peer{Name: want.Name, Address: want.Address, since: want.Since, Member: member, Wake: make(chan struct{}, 1)}
			p.state = State{Name: p.Name, Address: p.Address, Received: time.Now()}
			p.Ctx, p.cancel = context.WithCancel(ps.ctx)
			ps.wg.Go(func() { ps.poll(p) })
		}
		next[want.Name] = p
	}
	for name, p := range ps.peers {
		if next[name] != p {
			p.cancel()
		}
	}
	ps.peers = next
}

// Member returns the member with the given name, or nil if the name is unknown or belongs to a contact.
func (ps *Set) Member(name string) *Peer {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if p := ps.peers[name]; p != nil && p.Member {
		return p
	}
	return nil
}

// Get returns the state of a member, or the zero State if the name is unknown or belongs to a contact.
func (ps *Set) Get(name string) State {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if p := ps.peers[name]; p != nil && p.Member {
		return ps.copyState(p)
	}
	return State{}
}

// Members returns the states of all other members, sorted by name.
func (ps *Set) Members() []State {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	states := make([]State, 0, len(ps.peers))
	for _, p := range ps.peers {
		if p.Member {
			states = append(states, ps.copyState(p))
		}
	}
	slices.SortFunc(states, func(a, b State) int { return strings.Compare(a.Name, b.Name) })
	return states
}

// Live returns the states of the members that have responded recently, sorted by name.
func (ps *Set) Live() []State {
	return slices.DeleteFunc(ps.Members(), func(p State) bool { return !p.Live })
}

// Statuses returns the latest responses of the live members.
func (ps *Set) Statuses() (all []*membership.NodeStatus) {
	for _, p := range ps.Live() {
		all = append(all, p.Last)
	}
	return all
}

func (ps *Set) copyState(p *Peer) State {
	s := p.state
	s.Live = s.Last != nil && time.Since(s.Received) <= ps.liveTimeout
	return s
}

// RecordResponse stores a peer's response to a request sent at requested.
func (ps *Set) RecordResponse(p *Peer, s *membership.NodeStatus, requested time.Time) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	old, now := ps.copyState(p), time.Now()
	if !old.Live || old.Last.Incarnation != s.Incarnation || old.Last.Self != s.Self {
		// Contact was interrupted: the peer was silent, has restarted, or has another directory.
		p.state.Since = now
	}
	p.state.Last = s
	p.state.Requested = requested
	p.state.Received = now
	p.state.Err = ""
	p.state.Refused = false
	p.state.NotAdded = false
	ps.signal()
}

// RecordError stores why a poll has failed. refused means that the peer responded, but cannot take part.
func (ps *Set) RecordError(p *Peer, err error, refused bool) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	p.state.Err = err.Error()
	p.state.Refused = refused
	p.state.failed = time.Now()
	p.state.NotAdded = errors.Is(err, ErrNotAdded)
	ps.signal()
}

func (ps *Set) signal() {
	close(ps.arrived)
	ps.arrived = make(chan struct{})
}

// Changed returns a channel that is closed when the next poll of any peer succeeds or fails.
func (ps *Set) Changed() <-chan struct{} {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return ps.arrived
}

// Await waits until done returns true, and calls done again after each poll. It returns false if ctx ends first.
func (ps *Set) Await(ctx context.Context, done func() bool) bool {
	for {
		changed := ps.Changed()
		if done() {
			return true
		}
		select {
		case <-ctx.Done():
			return false
		case <-changed:
		}
	}
}

// PollNow polls a member without waiting for the next interval.
func (ps *Set) PollNow(name string) {
	if p := ps.Member(name); p != nil {
		tick.Wake(p.Wake)
	}
}

// PollAll polls all peers without waiting for the next interval.
func (ps *Set) PollAll() {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	for p := range maps.Values(ps.peers) {
		tick.Wake(p.Wake)
	}
}

// Refresh polls all members, and returns the responses to requests that were sent after the call began. Unlike Statuses, Refresh
// therefore omits a node that has just failed but still counts as live.
func (ps *Set) Refresh(ctx context.Context) (fresh []*membership.NodeStatus) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, ps.liveTimeout)
	defer cancel()
	ps.PollAll()
	ps.Await(ctx, func() bool {
		fresh = nil
		complete := true
		for _, p := range ps.Members() {
			if p.Last != nil && !p.Requested.Before(start) {
				fresh = append(fresh, p.Last)
			} else if p.Live || p.failed.Before(start) {
				// Stop waiting for a member only when it is not live and a poll has failed since start. One failure is not enough
				// for a live member, because the cause may be a stale connection.
				complete = false
			}
		}
		return complete
	})
	return fresh
}

// Wait blocks until all pollers have returned. The context passed to New must have ended.
func (ps *Set) Wait() { ps.wg.Wait() }
