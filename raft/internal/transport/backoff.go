package transport

import (
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/stream"
)

// heartbeatAcks records the last successful heartbeat to each follower, in order to keep the library's backoff short.
//
// hashicorp/raft backs off for up to 10 s after repeated failed appends. A follower that comes back would get no entries for that
// long, and a failover in that time would be slower. Heartbeats back off for at most half a heartbeat timeout, which is 300 ms by
// default. So when an append fails, the transport does not return the error to Raft until a heartbeat to that follower succeeds.
// Raft then sees few failures, and retries soon after the follower is back.
type heartbeatAcks struct {
	mu      sync.Mutex
	latest  map[hraft.ServerID]HeartbeatAck
	changed chan struct{} // closed and replaced at each acknowledgement
}

// HeartbeatAck is a follower's response to a heartbeat.
type HeartbeatAck struct {
	Sent  time.Time // when the heartbeat was sent
	Since time.Time // when the first heartbeat of the current unbroken series was sent
	Reach Reach
}

// record stores an acknowledgement. A heartbeat sent more than maxGap after the previous acknowledged heartbeat starts a new
// series.
func (a *heartbeatAcks) record(id hraft.ServerID, sent time.Time, r Reach, maxGap time.Duration) {
	a.mu.Lock()
	defer a.mu.Unlock()
	ack := HeartbeatAck{Sent: sent, Since: sent, Reach: r}
	if previous := a.latest[id]; sent.Sub(previous.Sent) <= maxGap {
		ack.Since = previous.Since
	}
	a.latest[id] = ack
	close(a.changed)
	a.changed = make(chan struct{})
}

func (a *heartbeatAcks) last(id hraft.ServerID) (ack HeartbeatAck, changed <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.latest[id], a.changed
}

// RecentAck returns the latest response to a heartbeat from the follower with the given server ID, and whether that
// heartbeat was sent within Config.LiveTimeout.
func (t *Transport) RecentAck(replica string) (HeartbeatAck, bool) {
	ack, _ := t.acks.last(hraft.ServerID(replica))
	return ack, time.Since(ack.Sent) <= t.cfg.LiveTimeout
}

// isHeartbeat reports whether args is a heartbeat. The library leaves the fields checked here zero in a heartbeat.
func isHeartbeat(args *hraft.AppendEntriesRequest) bool {
	return len(args.Entries) == 0 && args.PrevLogEntry == 0 && args.LeaderCommitIndex == 0
}

// AppendEntries adds entries to the request (see Replica.PrepareAppend) and sends the request. An idle leader's request may be
// delayed first (pacer.go). If a request other than a heartbeat fails, AppendEntries clears args.Entries to free their memory,
// and blocks in awaitFollower before returning the error.
func (t *Transport) AppendEntries(id hraft.ServerID, target hraft.ServerAddress, args *hraft.AppendEntriesRequest,
	resp *hraft.AppendEntriesResponse) error {
	if err := t.replica.PrepareAppend(args); err != nil {
		return err
	}
	if t.pacer.wait(t.ctx, id, args) && !t.replica.Leads(id, args.Term) {
		// The leadership ended during the delay. Do not send the request, because it would reset the follower's election timer.
		return stream.ErrNotLeader
	}
	sent := time.Now()
	r, err := t.replicate(target, args)
	*resp = r.Append
	t.pacer.record(id, args, sent, err == nil && resp.Success)
	switch {
	case isHeartbeat(args):
		if err == nil {
			t.acks.record(id, sent, r.Reach, t.cfg.LiveTimeout)
		}
	case err != nil:
		args.Entries = nil
		t.awaitFollower(id, args.Term)
	case resp.Success:
		t.handovers.recordSuccess(id, args)
	}
	return err
}

// replicate sends an append, and delays a successful response until the leader has synced the entries too. Raft counts the
// leader's copy towards the quorum before that copy is synced, so the response could otherwise commit the entries too early; see
// raftstore/writes.go.
func (t *Transport) replicate(target hraft.ServerAddress, args *hraft.AppendEntriesRequest) (rpcResponse, error) {
	r, err := t.call(target, rpcRequest{Append: args})
	if err != nil || !r.Append.Success || len(args.Entries) == 0 {
		return r, err
	}
	received := time.Now()
	t.cfg.AwaitSynced(args.Entries[len(args.Entries)-1].Index)
	// Raft also takes the response as proof that the follower still accepts this leader, which may have changed during the wait.
	// A short wait is harmless, because after an append the follower elects no other leader for a heartbeat timeout. After a long
	// wait, repeat the append to get a fresh response. The follower does not store the entries twice.
	if isStale := time.Since(received) > t.cfg.HeartbeatTimeout/10; isStale {
		return t.call(target, rpcRequest{Append: args})
	}
	return r, nil
}

// awaitFollower blocks until the follower acknowledges a new heartbeat, or this replica is no longer the follower's leader in
// term.
func (t *Transport) awaitFollower(id hraft.ServerID, term uint64) {
	failed := time.Now()
	tick := time.NewTicker(max(t.cfg.HeartbeatTimeout/6, 10*time.Millisecond))
	defer tick.Stop()
	for t.replica.Leads(id, term) {
		ack, changed := t.acks.last(id)
		if ack.Sent.After(failed) {
			return
		}
		select {
		case <-t.ctx.Done():
			return
		case <-changed:
		case <-tick.C:
		}
	}
}
