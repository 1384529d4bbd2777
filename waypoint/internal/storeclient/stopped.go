package storeclient

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A shard that is stored on only some members can lose its quorum while the rest of the cluster keeps working. After 5 s without
// a leader, such a shard counts as stopped (rpc.ShardWatch). This file makes work for a stopped shard fail at once, instead of
// waiting for a leader.

// stopCheckInterval is how often the client asks rpc.ShardWatch whether a shard is stopped, while there is no session with the
// shard's leader.
const stopCheckInterval = 250 * time.Millisecond

// stop fails all pending publishes to a stopped shard, and makes admit reject new publishes until a session opens. If the
// publishes kept waiting, they would hold link credit, memory and upload buffers that the other shards need (G15). Subscriber
// links stay attached, and keep their outcomes for the next leader. The caller holds s.mu.
func (s *shard) stop(now time.Time) {
	if !s.stopped.Swap(true) {
		s.admissionChanged = true
	}
	for _, u := range slices.Clone(s.uploads) {
		s.rejectUpload(u)
	}
	s.stream.expireUnanswered(now)
	s.stream.requeueAllDeferred()
	s.stream.rejectUnsent(s.errStopped, func(entry) bool { return true })
}

// noQuorumError returns the error for a client of a stopped shard. Its description begins with prefix.
func noQuorumError(prefix string, shard uint32) *amqp.Error {
	e := localRefusal(shard, model.ReasonNoQuorum, retryAfter)
	e.Description = prefix + (&rpc.StoppedError{Shard: shard}).Error()
	return e
}

// checkShards refuses a transaction that involves a stopped shard. The check runs before anything is sent, so that the healthy
// shards do not lock messages for a transaction that cannot commit.
func (t *transaction) checkShards() *amqp.Error {
	for s := range t.parts {
		if s.stopped.Load() {
			return noQuorumError("not committed: ", s.id)
		}
	}
	return nil
}
