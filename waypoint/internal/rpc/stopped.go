package rpc

import (
	"fmt"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// stopTimeout is how long a shard may be without a leader before it counts as stopped, so that its requests fail instead of
// waiting. The timeout is longer than an election takes.
const stopTimeout = 5 * time.Second

// ShardWatch distinguishes a stopped shard from a shard that is only electing a leader. It is safe for concurrent use.
//
// Each shard is a Raft group, and so is meta, which holds the cluster's metadata. Work for a shard normally waits for a leader,
// and meanwhile holds link credit, memory and workers. That is harmless if all groups have the same voters, because all groups
// then stop together. But a "placed" shard, which has replicas on only some members, can stop alone. Its waiting work would then
// starve the other shards (guarantee G15), so all work for a stopped shard fails at once.
//
// A placed shard counts as stopped once it has had no leader for stopTimeout while another group had a leader. It stays stopped
// until it has a leader again. For example, if two of five members fail, a shard with replicas on both loses its quorum while
// meta keeps serving. Requests for that shard wait during the first 5 s, and fail from then on.
type ShardWatch struct {
	mu     sync.Mutex
	placed bool
	shards map[uint32]shardState
}

type shardState struct {
	hasLeader bool
	since     time.Time
	isStable  bool // hasLeader has not changed for stopTimeout
}

// Shards returns the ShardWatch for the shards that this node has opened sessions to or handles requests for.
func (h *Hub) Shards() *ShardWatch { return &h.shards }

// watchShards tells the ShardWatch, in every sweep, which shards have a leader according to Hub.Resolve. wasPaused means that
// this process was suspended or starved of CPU since the previous sweep.
func (h *Hub) watchShards(now time.Time, wasPaused bool) {
	lastShard := min(h.maxGroup.Load(), Slots)
	// Find out whether any group has a leader. Checking meta is not enough: with half of the members down, meta has no quorum,
	// but some shards still serve.
	_, anyHasLeader := h.Resolve(MetaGroup)
	for shard := uint32(1); shard <= lastShard && !anyHasLeader; shard++ {
		_, anyHasLeader = h.Resolve(shard)
	}
	// If no group has a leader, the whole cluster or this node's network has failed. If this process was paused, its knowledge of
	// the leaders is out of date. Neither case shows that a particular shard has stopped.
	inDoubt := !anyHasLeader || wasPaused
	for shard := uint32(1); shard <= lastShard; shard++ {
		_, hasLeader := h.Resolve(shard)
		h.shards.observe(shard, hasLeader, inDoubt, now, h.scaled(stopTimeout))
	}
}

func (w *ShardWatch) observe(shard uint32, hasLeader, inDoubt bool, now time.Time, timeout time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s, known := w.shards[shard]
	switch {
	case !known || s.hasLeader != hasLeader:
		s = shardState{hasLeader: hasLeader, since: now}
	case inDoubt:
		s.since = now // restarts the timeout; a shard that is already stopped stays stopped
	case now.Sub(s.since) >= timeout:
		s.isStable = true
	}
	w.shards[shard] = s
}

// SetPlaced records whether each shard is stored on only some of the members. Meta sends this flag with every lease.
func (w *ShardWatch) SetPlaced(placed bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.placed = placed
}

// Placed returns the latest value of SetPlaced.
func (w *ShardWatch) Placed() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.placed
}

// Stopped reports whether a group is a stopped shard.
func (w *ShardWatch) Stopped(group uint32) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.shards[group]
	return w.placed && s.isStable && !s.hasLeader
}

// Steady reports whether a shard has had a leader for stopTimeout, which is long enough for every healthy node to have opened a
// session with the leader.
func (w *ShardWatch) Steady(shard uint32) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.shards[shard]
	return s.isStable && s.hasLeader
}

// StoppedError means that a shard is stopped; see ShardWatch. An earlier attempt of the request may have had an effect.
type StoppedError struct{ Shard uint32 }

func (e *StoppedError) Error() string {
	return fmt.Sprintf("shard %d has no quorum; `posthouse cluster status` names the members to start", e.Shard)
}

// infoReason is the key in Error.Info by which IsStopped recognizes an error from StoppedError.Refusal.
const infoReason = "reason"

// Refusal returns the error with which meta answers a request that needs the stopped shard. CallLeader does not retry after this
// error.
func (e *StoppedError) Refusal() *Error {
	refusal := Errorf(amqp.ErrCondInternalError, "%v", e)
	refusal.Info = map[string]string{infoReason: model.ReasonNoQuorum.String()}
	return refusal
}

// IsStopped reports whether e comes from StoppedError.Refusal.
func (e *Error) IsStopped() bool { return e.Info[infoReason] == model.ReasonNoQuorum.String() }

// UnlessStopped returns a Caller that behaves like h, but fails with a *StoppedError instead of waiting for a stopped shard.
func (h *Hub) UnlessStopped() Caller { return LeaderCaller{Hub: h, FailIfStopped: true} }
