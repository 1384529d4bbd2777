package client

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// Status is what an agent tells about itself, for people and tests.
type Status struct {
	// Mode is starting, leased, waking or isolated.
	Mode     string
	Isolated bool
	Lease    time.Duration // left; 0: none
	// Unconfirmed is for how long there has been none. Policies and captures may have changed since; those that are known stay in force.
	Unconfirmed time.Duration
	Epoch       uint64 // of the table of captures
	Captures    int
	LetThrough  uint64 // direct publishes without a lease, ever
	HeldBytes   int64  // payloads in the router's memory
	Shards      []ShardStatus
}

// ShardStatus is a shard as this router sees it.
type ShardStatus struct {
	Shard      uint32
	Leader     string // the node that this router has a session with; empty: none
	Lane       uint64
	Unanswered int // publishes that wait for an answer, or for a leader
	Bytes      int64
	Full       bool
	Links      int // subscriptions
	Refusing   int // addresses
	Pressure   rpc.Pressure
}

// Status tells how things are now.
func (a *Client) Status() Status {
	t := a.lease.table.Load()
	st := Status{
		Mode: a.lease.is().String(), Isolated: a.lease.is() == isolated,
		Lease: max(time.Duration(a.lease.expiry.Load())-a.cfg.Clock(), 0), Unconfirmed: a.lease.unconfirmed(),
		Epoch: t.epoch, Captures: t.count, LetThrough: a.lease.loss.total(), HeldBytes: a.held.bytes.Load(),
	}
	a.mu.Lock()
	shards := a.shardList()
	a.mu.Unlock()
	for _, s := range shards {
		st.Shards = append(st.Shards, s.status())
	}
	slices.SortFunc(st.Shards, func(a, b ShardStatus) int { return cmp.Compare(a.Shard, b.Shard) })
	return st
}

// PartitionedFor is what Status says of it.
func (a *Client) PartitionedFor() time.Duration { return a.lease.unconfirmed() }

// Locate tells whether publishes to an address are kept, as far as this router knows, in which shard, and by whom that is led; "": it has no leader now.
func (a *Client) Locate(address string) (shard uint32, leader string, kept bool) {
	t := a.lease.table.Load()
	if t.capture(address) == free && !t.toKeep(address) {
		return 0, "", false
	}
	s := t.shardOf(address)
	return s.id, s.status().Leader, true
}

func (s *shard) status() ShardStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := ShardStatus{Shard: s.id, Lane: s.lane.id, Unanswered: s.lane.len() + len(s.uploads), Bytes: s.lane.bytes, Full: s.full.Load(), Links: len(s.linkList()), Pressure: s.press}
	if s.session != nil {
		st.Leader = s.session.Node()
	}
	if r := s.refusing.Load(); r != nil {
		st.Refusing = len(r.topics)
	}
	return st
}

// idle tells that nothing waits for the leader.
func (s *shard) idle() bool {
	s.mu.Lock()
	waits := s.lane.len()+len(s.uploads) > 0
	list := s.linkList()
	s.mu.Unlock()
	if waits {
		return false
	}
	return !slices.ContainsFunc(list, (*Subscription).isLeaving)
}

func (s *Subscription) isLeaving() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.phase == removing || s.phase == leaving
}

// linksOf lists the links of a subscription up to a generation.
func (s *shard) linksOf(id, gen uint64) []*Subscription {
	s.mu.Lock()
	defer s.mu.Unlock()
	var list []*Subscription
	for _, sub := range s.links[id] {
		if sub.link.gen <= gen {
			list = append(list, sub)
		}
	}
	return list
}
