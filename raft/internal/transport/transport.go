package transport

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/stream"
)

// Replica is the local member of the Raft group that a Transport serves. The Transport only carries RPCs, and asks the Replica
// for every decision that depends on the log, the state or the cluster. The methods are called concurrently.
type Replica interface {
	// Dial opens a stream to the replica with the given server ID. It fails if another replica is at that address.
	Dial(ctx context.Context, to string) (net.Conn, error)
	// Admit checks an incoming RPC, and may modify the request. It returns false after responding itself, in which case Raft must
	// not see the RPC.
	Admit(rpc hraft.RPC) bool
	// PrepareAppend is called before an append is sent, and may add entries beyond the library's limit for one append. If
	// PrepareAppend returns an error, the append is not sent.
	PrepareAppend(args *hraft.AppendEntriesRequest) error
	// CanCampaign returns an error if the replica must not request votes.
	CanCampaign() error
	// Campaigns reports whether the replica is still a candidate that asks for pre-votes for term. If not, RequestPreVote gives
	// up a request that it has delayed or is retrying.
	Campaigns(term uint64) bool
	// CampaignRank returns the position, from 0, of the voter with the given server ID in the campaign order; see prevote.go.
	CampaignRank(id string) int
	// Leads reports whether the replica is the leader of follower id in term.
	Leads(id hraft.ServerID, term uint64) bool
	// WritesFor reports whether the replica is writing to its log as a follower of leader in term. It must not block.
	WritesFor(leader hraft.ServerID, term uint64) bool
	// Reach reports how well this node can reach the other members, for heartbeat responses. It must not block.
	Reach() Reach
	// SendSnapshot copies the state to a follower's disk, and then returns the result of install, which sends the InstallSnapshot
	// RPC.
	SendSnapshot(to string, args *hraft.InstallSnapshotRequest, install func() error) error
}

// Config configures a Transport. All fields are required.
type Config struct {
	ID          string             // the local server ID
	Streams     *stream.Set        // the group's connections; Serve adds accepted connections
	LastIndex   func() uint64      // returns the last index of the log
	AwaitSynced func(index uint64) // waits until the log is synced up to index
	Logger      *slog.Logger

	// DiskAllowance returns the extra time that slow disks need. It is added to each timeout that includes a sync.
	DiskAllowance func() time.Duration

	HeartbeatTimeout  time.Duration // Raft's heartbeat timeout
	HeartbeatInterval time.Duration // between two heartbeats to an idle follower
	RPCTimeout        time.Duration // for a dial, and for a call
	LiveTimeout       time.Duration // how long a heartbeat response counts as recent
}

// Transport carries one group's RPCs on connections of package stream. It must implement RequestPreVote; without that method Raft
// disables pre-vote and only logs a warning.
//
// Raft addresses are server IDs, which Replica.Dial resolves. Raft records a vote by the candidate's address, so votes are also
// tied to server IDs.
type Transport struct {
	cfg     Config
	replica Replica
	ctx     context.Context // ends dials and waits
	acks    *heartbeatAcks
	pacer   *idlePacer
	rpcs    chan hraft.RPC

	handovers *handoverGuard

	otherCandidate atomic.Pointer[otherCandidate] // the last candidate that this replica has granted a pre-vote, or nil
	// round is the request of Raft's latest round of pre-votes. A call of RequestPreVote that is still waiting with an older
	// request gives up.
	round atomic.Pointer[hraft.RequestPreVoteRequest]

	mu        sync.Mutex
	idle      map[hraft.ServerAddress][]*rpcConn
	responded map[hraft.ServerAddress]time.Time // when each replica last responded to a call
	swept     time.Time                         // the last call of forgetSilentLocked
	closed    chan struct{}                     // closed by Close, with mu held
}

var (
	_ hraft.Transport   = (*Transport)(nil)
	_ hraft.WithPreVote = (*Transport)(nil)
	_ hraft.WithClose   = (*Transport)(nil)
)

// pooledStreams is the number of idle connections per follower, so that appends and heartbeats each have a connection.
const pooledStreams = 2

// New returns the transport for one instance of Raft. Dials and delayed requests end with ctx.
func New(ctx context.Context, replica Replica, cfg Config) *Transport {
	return &Transport{
		cfg:       cfg,
		replica:   replica,
		ctx:       ctx,
		acks:      &heartbeatAcks{latest: map[hraft.ServerID]HeartbeatAck{}, changed: make(chan struct{})},
		pacer:     newIdlePacer(cfg.HeartbeatInterval, cfg.LastIndex),
		handovers: &handoverGuard{followers: map[hraft.ServerID]*followerProgress{}},
		rpcs:      make(chan hraft.RPC),
		idle:      map[hraft.ServerAddress][]*rpcConn{},
		responded: map[hraft.ServerAddress]time.Time{},
		closed:    make(chan struct{}),
	}
}

// LocalAddr returns the local server ID.
func (t *Transport) LocalAddr() hraft.ServerAddress { return hraft.ServerAddress(t.cfg.ID) }

// EncodePeer returns the address, which is the server ID.
func (t *Transport) EncodePeer(_ hraft.ServerID, a hraft.ServerAddress) []byte { return []byte(a) }

// DecodePeer is the inverse of EncodePeer.
func (t *Transport) DecodePeer(b []byte) hraft.ServerAddress { return hraft.ServerAddress(b) }

// AppendEntriesPipeline disables pipelining, because a lagging follower would catch up slowly: the library's pipeline sends only
// one append for each new entry or commit timeout.
func (t *Transport) AppendEntriesPipeline(hraft.ServerID, hraft.ServerAddress) (hraft.AppendPipeline, error) {
	return nil, hraft.ErrPipelineReplicationNotSupported
}

// SetHeartbeatHandler does nothing, which disables the library's fast path that handles heartbeats outside Raft's main goroutine.
// On that path a heartbeat can change the term while the leader is writing an entry, which then gets the new leader's term and
// makes the logs diverge (hashicorp/raft#695).
func (t *Transport) SetHeartbeatHandler(func(hraft.RPC)) {}

// Consumer returns the RPCs that have passed Replica.Admit.
func (t *Transport) Consumer() <-chan hraft.RPC { return t.rpcs }

// Serve passes the admitted RPCs of an accepted connection to Raft's main goroutine, until the connection ends.
func (t *Transport) Serve(accepted net.Conn) {
	st, err := t.cfg.Streams.Add(accepted, true)
	if err != nil {
		return
	}
	defer st.Close()
	c := newRPCConn(st)
	responses := make(chan hraft.RPCResponse, 1)
	for err == nil {
		rpc := hraft.RPC{Reader: strings.NewReader(""), RespChan: responses}
		if rpc.Command, err = c.readRequest(); err != nil {
			break
		}
		var own Reach
		if req, ok := rpc.Command.(*hraft.AppendEntriesRequest); ok && isHeartbeat(req) {
			own = t.replica.Reach()
		}
		// If Admit returns false, the response is already in the channel.
		if t.replica.Admit(rpc) {
			t.submit(rpc)
		}
		select {
		case r := <-responses:
			t.recordGrantedPreVote(rpc, r)
			err = c.writeResponse(r, own)
		case <-t.closed:
			return
		}
	}
	t.cfg.Logger.Debug("Raft stream ended", "remote", st.RemoteAddr().String(), "error", err)
}

// submit passes an RPC to Raft's main goroutine, unless the transport closes first.
//
// That goroutine cannot answer heartbeats while it writes the leader's entries, so a slow sync could make the leader lose its
// lease and step down. During such a write, submit therefore answers that leader's heartbeats itself.
//
// This is safe because, unlike the library's fast path (see SetHeartbeatHandler), the response changes no state. The two things
// that a leader concludes from a successful heartbeat also hold. First, the follower has not voted in a later term. Second, the
// follower will not campaign during the next heartbeat timeout, because the end of the write counts as contact with the leader.
func (t *Transport) submit(rpc hraft.RPC) {
	req, isAppend := rpc.Command.(*hraft.AppendEntriesRequest)
	for {
		var recheck <-chan time.Time
		if isAppend && isHeartbeat(req) {
			if t.replica.WritesFor(hraft.ServerID(req.ID), req.Term) {
				rpc.Respond(&hraft.AppendEntriesResponse{Term: req.Term, Success: true}, nil)
				return
			}
			// Check WritesFor again soon, because Raft may be about to write an append that arrived just before this heartbeat.
			recheck = time.After(t.cfg.HeartbeatTimeout / 10)
		}
		select {
		case t.rpcs <- rpc:
			return
		case <-t.closed:
			return
		case <-recheck:
		}
	}
}

// call sends a request on an idle or new connection, and waits for the response. The timeout is Config.RPCTimeout, plus
// Config.DiskAllowance if the receiver may have to sync.
func (t *Transport) call(to hraft.ServerAddress, req rpcRequest) (resp rpcResponse, err error) {
	c, err := t.connect(to)
	if err != nil {
		return resp, err
	}
	timeout := t.cfg.RPCTimeout
	if maySync := req.PreVote == nil && (req.Append == nil || !isHeartbeat(req.Append)); maySync {
		timeout += t.cfg.DiskAllowance()
	}
	if err = c.SetDeadline(time.Now().Add(timeout)); err == nil {
		resp, err = c.call(req)
	}
	if err == nil {
		t.noteResponse(to)
	}
	if err != nil || !t.release(to, c) {
		_ = c.Close()
	}
	if err == nil && resp.Error != "" {
		err = errors.New(resp.Error)
	}
	return resp, err
}

func (t *Transport) noteResponse(from hraft.ServerAddress) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	t.responded[from] = now
	if now.Sub(t.swept) > forgetAfter {
		t.swept = now
		t.forgetSilentLocked(now)
	}
}

// forgetAfter is how long a replica may be silent before its idle connections are closed.
const forgetAfter = 10 * time.Second

// forgetSilentLocked closes the idle connections to replicas that no longer respond. Raft never calls a removed replica again, so
// no failed call would close these connections.
func (t *Transport) forgetSilentLocked(now time.Time) {
	for replica, at := range t.responded {
		if now.Sub(at) <= max(forgetAfter, t.cfg.HeartbeatTimeout) {
			continue
		}
		for _, c := range t.idle[replica] {
			_ = c.Close()
		}
		delete(t.idle, replica)
		delete(t.responded, replica)
	}
}

// Responds reports whether the replica with the given server ID has responded to any RPC within the heartbeat timeout. Unlike
// RecentAck, Responds counts responses to vote requests, so a new leader can call it before the first heartbeat.
func (t *Transport) Responds(replica string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Since(t.responded[hraft.ServerAddress(replica)]) < t.cfg.HeartbeatTimeout
}

// connect returns a connection to the replica with the given server ID. It fails if a different replica is at that
// node's address.
func (t *Transport) connect(to hraft.ServerAddress) (*rpcConn, error) {
	t.mu.Lock()
	if idle := t.idle[to]; len(idle) > 0 {
		defer t.mu.Unlock()
		t.idle[to] = idle[:len(idle)-1]
		return idle[len(idle)-1], nil
	}
	t.mu.Unlock()
	ctx, cancel := context.WithTimeout(t.ctx, t.cfg.RPCTimeout)
	defer cancel()
	c, err := t.replica.Dial(ctx, string(to))
	if err != nil {
		return nil, err
	}
	return newRPCConn(c), nil
}

// release keeps a connection for the next call. It returns false if the pool is full, or after Close.
func (t *Transport) release(to hraft.ServerAddress, c *rpcConn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.idle == nil || len(t.idle[to]) == pooledStreams {
		return false
	}
	t.idle[to] = append(t.idle[to], c)
	return true
}

// RequestVote sends a vote request, if the replica may campaign.
func (t *Transport) RequestVote(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.RequestVoteRequest,
	resp *hraft.RequestVoteResponse) error {
	r, err := t.campaign(to, rpcRequest{Vote: args})
	*resp = r.Vote
	return err
}

// campaign sends a vote or pre-vote request, and retries up to once per pooled connection. A pooled connection is dead if the
// peer has restarted since its last use, and the library itself tries only once per election. A duplicate request is harmless.
func (t *Transport) campaign(to hraft.ServerAddress, req rpcRequest) (rpcResponse, error) {
	if err := t.replica.CanCampaign(); err != nil {
		return rpcResponse{}, err
	}
	deadline := time.Now().Add(t.cfg.HeartbeatTimeout)
	for tried := 0; ; tried++ {
		if r, err := t.call(to, req); err == nil || tried == pooledStreams || time.Now().After(deadline) {
			return r, err
		}
	}
}

// TimeoutNow asks the target of a leadership transfer to start an election.
func (t *Transport) TimeoutNow(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.TimeoutNowRequest,
	resp *hraft.TimeoutNowResponse) error {
	r, err := t.call(to, rpcRequest{TimeoutNow: args})
	*resp = r.TimeoutNow
	return err
}

// InstallSnapshot copies the state to the follower's disk (Replica.SendSnapshot), and then sends the InstallSnapshot RPC, which
// therefore carries no snapshot data. After a failure, InstallSnapshot returns only when the follower answers a heartbeat again
// or this replica stops leading, as AppendEntries does.
func (t *Transport) InstallSnapshot(id hraft.ServerID, to hraft.ServerAddress, args *hraft.InstallSnapshotRequest,
	resp *hraft.InstallSnapshotResponse, _ io.Reader) error {
	err := t.replica.SendSnapshot(string(id), args, func() error {
		r, err := t.call(to, rpcRequest{Snapshot: args})
		*resp = r.Snapshot
		return err
	})
	if err != nil {
		t.awaitFollower(id, args.Term)
	}
	return err
}

// Close is called by Raft after its goroutines have ended, or by package raft after a failed start. Close need not close the idle
// connections, because the group has already disconnected all its streams.
func (t *Transport) Close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.idle != nil {
		t.idle = nil
		close(t.closed)
	}
	return nil
}
