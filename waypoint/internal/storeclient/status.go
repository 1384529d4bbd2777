package storeclient

import (
	"cmp"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Status is a snapshot of a client's state, for health checks and metrics.
type Status struct {
	// Mode is the state of the router's lease from meta (the metadata group), which tells the router which addresses are durable:
	// "starting", "leased", "waking" (after the process was suspended) or "partitioned" (no lease).
	Mode        string
	Partitioned bool
	Lease       time.Duration // remaining time; 0 without a lease
	// PartitionedFor is the time since the lease expired. Meanwhile the router keeps using its last policy and addresses.
	PartitionedFor       time.Duration
	PartitionedPublishes uint64 // messages delivered without a lease since the client started
	DeliveryBytes        int64  // size of the delivery payloads that are not yet released
	Shards               []ShardStatus
}

// ShardStatus is the state of the client's connection to one shard. Stream, Bytes and Full describe the publishStream, which
// queues this router's publishes to the shard: its ID, its size, and whether it has reached its bound.
type ShardStatus struct {
	Shard      uint32
	Leader     string // the connected leader's node, or ""
	Leaderless bool   // Leader has been "" for Config.LeaderTimeout
	Stream     uint64
	Unanswered int // publishes without a result
	Bytes      int64
	Full       bool
	Links      int
	Pressure   rpc.Pressure
}

// Status returns a snapshot of the client's state.
func (c *Client) Status() Status {
	t := c.lease.table.Load()
	st := Status{
		Mode: c.lease.currentMode().String(), Partitioned: c.lease.currentMode() == partitioned,
		Lease: max(time.Duration(c.lease.expiry.Load())-c.cfg.Clock(), 0), PartitionedFor: c.lease.expiredFor(),
		PartitionedPublishes: c.lease.loss.total(), DeliveryBytes: c.memory.bytes.Load(),
	}
	for _, s := range c.shardList() {
		// Report only the shards in the current shard map. Before meta answered, the client used a guessed map, which may have
		// named shards that the cluster does not have.
		if slices.Contains(t.shards[:], s) {
			st.Shards = append(st.Shards, s.status())
		}
	}
	slices.SortFunc(st.Shards, func(a, b ShardStatus) int { return cmp.Compare(a.Shard, b.Shard) })
	return st
}

// PartitionedFor implements store.Store.
func (c *Client) PartitionedFor() time.Duration { return c.lease.expiredFor() }

// Locate reports whether publishes to an address are stored, as far as this router knows. If so, Locate also returns the
// address's namespace, the shard, and the shard's leader, which is "" if no leader is connected.
func (c *Client) Locate(address string) (namespace string, shard uint32, leader string, stored bool) {
	t := c.lease.table.Load()
	if !t.stores(address) && !t.declaresQueue(address) {
		return "", 0, "", false
	}
	s := t.shardOf(address)
	return t.policy.Namespace(address), s.id, s.status().Leader, true
}

func (s *shard) status() ShardStatus {
	s.mu.Lock()
	defer s.mu.Unlock()
	st := ShardStatus{Shard: s.id, Stream: s.stream.id, Unanswered: s.stream.unanswered() + len(s.uploads), Bytes: s.stream.bytes,
		Full: s.full.Load(), Links: len(s.linkList()), Pressure: s.pressure, Leaderless: s.leaderless.Load()}
	if s.session != nil {
		st.Leader = s.session.Node()
	}
	return st
}

// busy reports whether a publish or a detach is waiting for the leader.
func (s *shard) busy() bool {
	s.mu.Lock()
	waits := s.stream.unanswered()+len(s.uploads) > 0
	list := s.linkList()
	s.mu.Unlock()
	return waits || slices.ContainsFunc(list, (*subscription).isDetaching)
}

func (s *subscription) isDetaching() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.phase == deleting || s.phase == detaching
}

// linksOf returns this router's links to the subscription with the given id, omitting those whose generation is above gen.
func (s *shard) linksOf(id, gen uint64) []*subscription {
	s.mu.Lock()
	defer s.mu.Unlock()
	var list []*subscription
	for _, sub := range s.links[id] {
		if sub.link.gen <= gen {
			list = append(list, sub)
		}
	}
	return list
}
