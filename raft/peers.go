package raft

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft/internal/membership"
)

// peerSet holds the other nodes that this node polls, and their latest responses. Those are the members of the Roster,
// and the contacts: nodes that only Config.Peers names, whose responses count for nothing but a newer Roster.
type peerSet struct {
	ctx         context.Context
	liveTimeout time.Duration
	poll        func(*peer) // polls a peer until its context ends
	wg          sync.WaitGroup

	mu      sync.Mutex
	peers   map[string]*peer
	arrived chan struct{} // closed and replaced when a poll succeeds or fails
}

// peer is one node at one address. A node that moves, or is removed and added again, becomes a new peer.
type peer struct {
	name, address string
	since         uint64 // see Peer.Since
	member        bool
	wake          chan struct{}   // requests an immediate poll
	ctx           context.Context // canceled when the peer leaves the set
	cancel        context.CancelFunc

	state peerState // guarded by peerSet.mu

	// What the log says about the current outage. Both are owned by the goroutine that polls the peer.
	loggedOutage, loggedRefusal bool
}

// peerState is the result of polling a peer.
type peerState struct {
	name, address string

	last      *membership.NodeStatus // the latest response, or nil
	requested time.Time              // when its request was sent
	received  time.Time              // when it arrived; without a response, when the peer was added
	since     time.Time              // start of unbroken contact with this incarnation
	live      bool                   // the response is recent; set only in copies

	err      string // why the last poll has failed, or ""
	refused  bool   // err is a refusal by either side, not a failure to connect
	notAdded bool   // err is ErrNotAdded
	failed   time.Time
}

func newPeerSet(ctx context.Context, liveTimeout time.Duration, poll func(*peer)) *peerSet {
	return &peerSet{ctx: ctx, liveTimeout: liveTimeout, poll: poll, arrived: make(chan struct{})}
}

// update starts and stops pollers so that the set holds the given nodes.
func (ps *peerSet) update(members, contacts []Peer) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	next := map[string]*peer{}
	for i, want := range slices.Concat(members, contacts) {
		p := ps.peers[want.Name]
		member := i < len(members)
		if p == nil || p.address != want.Address || p.since != want.Since || p.member != member {
			p = &peer{name: want.Name, address: want.Address, since: want.Since, member: member, wake: make(chan struct{}, 1)}
			p.state = peerState{name: p.name, address: p.address, received: time.Now()}
			p.ctx, p.cancel = context.WithCancel(ps.ctx)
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

// member returns the peer with the given name, or nil unless it is a member.
func (ps *peerSet) member(name string) *peer {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if p := ps.peers[name]; p != nil && p.member {
		return p
	}
	return nil
}

// get returns the state of a member, which is empty for any other name.
func (ps *peerSet) get(name string) peerState {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	if p := ps.peers[name]; p != nil && p.member {
		return ps.copyState(p)
	}
	return peerState{}
}

// members returns the states of all other members, sorted by name.
func (ps *peerSet) members() []peerState {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	states := make([]peerState, 0, len(ps.peers))
	for _, p := range ps.peers {
		if p.member {
			states = append(states, ps.copyState(p))
		}
	}
	slices.SortFunc(states, func(a, b peerState) int { return strings.Compare(a.name, b.name) })
	return states
}

// live returns the states of the members that have responded recently, sorted by name.
func (ps *peerSet) live() []peerState {
	return slices.DeleteFunc(ps.members(), func(p peerState) bool { return !p.live })
}

// statuses returns the latest responses of the live members.
func (ps *peerSet) statuses() (all []*membership.NodeStatus) {
	for _, p := range ps.live() {
		all = append(all, p.last)
	}
	return all
}

func (ps *peerSet) copyState(p *peer) peerState {
	s := p.state
	s.live = s.last != nil && time.Since(s.received) <= ps.liveTimeout
	return s
}

// recordResponse stores a peer's response to a request sent at requested.
func (ps *peerSet) recordResponse(p *peer, s *membership.NodeStatus, requested time.Time) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	old, now := ps.copyState(p), time.Now()
	if !old.live || old.last.Incarnation != s.Incarnation || old.last.Self != s.Self {
		// The contact was broken: the peer was silent, has restarted, or has another directory.
		p.state.since = now
	}
	p.state.last = s
	p.state.requested, p.state.received = requested, now
	p.state.err = ""
	p.state.refused = false
	p.state.notAdded = false
	ps.signal()
}

// recordError stores why a poll has failed.
func (ps *peerSet) recordError(p *peer, err error, refused bool) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	p.state.err = err.Error()
	p.state.refused = refused
	p.state.failed = time.Now()
	p.state.notAdded = errors.Is(err, ErrNotAdded)
	ps.signal()
}

func (ps *peerSet) signal() {
	close(ps.arrived)
	ps.arrived = make(chan struct{})
}

// changed returns a channel that is closed when the next poll of any peer succeeds or fails.
func (ps *peerSet) changed() <-chan struct{} {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return ps.arrived
}

// await waits until done returns true, and calls it again after each poll. It returns false if ctx ends first.
func (ps *peerSet) await(ctx context.Context, done func() bool) bool {
	for {
		changed := ps.changed()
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

// pollNow polls a member without waiting for the next interval.
func (ps *peerSet) pollNow(name string) {
	if p := ps.member(name); p != nil {
		trySend(p.wake, struct{}{})
	}
}

// pollAll polls all peers without waiting for the next interval.
func (ps *peerSet) pollAll() {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	for p := range maps.Values(ps.peers) {
		trySend(p.wake, struct{}{})
	}
}

// refresh polls all members, and returns the responses to requests that were sent after the call began. So a node that
// has just failed is missing, although it still counts as live.
func (ps *peerSet) refresh(ctx context.Context) (fresh []*membership.NodeStatus) {
	start := time.Now()
	ctx, cancel := context.WithTimeout(ctx, ps.liveTimeout)
	defer cancel()
	ps.pollAll()
	ps.await(ctx, func() bool {
		fresh = nil
		complete := true
		for _, p := range ps.members() {
			if p.last != nil && !p.requested.Before(start) {
				fresh = append(fresh, p.last)
			} else if p.live || p.failed.Before(start) { // the poll of a live peer may have failed on an old connection
				complete = false
			}
		}
		return complete
	})
	return fresh
}
