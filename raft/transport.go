package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/identity"
	"github.com/posthouse/posthouse/raft/internal/stream"
)

// transport carries one group's RPCs on streams from the mux. It must implement RequestPreVote; without that method
// Raft disables pre-vote and only logs a warning.
//
// Raft addresses are server IDs, which the dialer resolves. Raft records a vote by the candidate's address, so votes
// are also tied to server IDs.
type transport struct {
	inst  *instance
	acks  *heartbeatAcks
	pacer *idlePacer
	rpcs  chan hraft.RPC

	mu     sync.Mutex
	idle   map[hraft.ServerAddress][]*rpcConn
	closed chan struct{} // closed by Close, with mu held
}

var (
	_ hraft.Transport   = (*transport)(nil)
	_ hraft.WithPreVote = (*transport)(nil)
	_ hraft.WithClose   = (*transport)(nil)
)

var (
	errFenced       = errors.New("the replica is being reopened")
	errDiskFull     = errors.New("the replica's disk is full")
	errNotStaged    = errors.New("no matching snapshot is staged on this replica")
	errSnapshotBody = errors.New("InstallSnapshot must not have a body")
)

// pooledStreams is the number of idle connections per follower: one for appends and one for heartbeats.
const pooledStreams = 2

func newTransport(inst *instance) *transport {
	return &transport{
		inst:   inst,
		acks:   &heartbeatAcks{latest: map[hraft.ServerID]heartbeatAck{}, changed: make(chan struct{})},
		pacer:  newIdlePacer(inst.group.cfg.heartbeatInterval(), inst.group.log.Last),
		rpcs:   make(chan hraft.RPC),
		idle:   map[hraft.ServerAddress][]*rpcConn{},
		closed: make(chan struct{}),
	}
}

func (t *transport) LocalAddr() hraft.ServerAddress { return hraft.ServerAddress(t.inst.id) }

func (t *transport) EncodePeer(_ hraft.ServerID, a hraft.ServerAddress) []byte { return []byte(a) }
func (t *transport) DecodePeer(b []byte) hraft.ServerAddress                   { return hraft.ServerAddress(b) }

// AppendEntriesPipeline refuses pipelining, which sends a lagging follower only one append per new entry or commit
// timeout.
func (t *transport) AppendEntriesPipeline(hraft.ServerID, hraft.ServerAddress) (hraft.AppendPipeline, error) {
	return nil, hraft.ErrPipelineReplicationNotSupported
}

// SetHeartbeatHandler disables the heartbeat fast path. On that path a heartbeat can change the term while the leader
// is writing an entry, which then gets the new leader's term and makes the logs diverge (hashicorp/raft#695).
func (t *transport) SetHeartbeatHandler(func(hraft.RPC)) {}

// Consumer returns the RPCs that have passed admit.
func (t *transport) Consumer() <-chan hraft.RPC { return t.rpcs }

// serve passes the admitted RPCs of an accepted connection to Raft's main goroutine, until the connection ends.
func (t *transport) serve(accepted net.Conn) {
	st, err := t.inst.group.streams.Add(accepted, true)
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
		var own reach
		if req, ok := rpc.Command.(*hraft.AppendEntriesRequest); ok && isHeartbeat(req) {
			own = t.inst.group.reach()
		}
		// If admit refuses the RPC, it has already put the response into the channel.
		if t.admit(rpc) {
			select {
			case t.rpcs <- rpc:
			case <-t.closed:
				return
			}
		}
		select {
		case r := <-responses:
			err = c.writeResponse(r, own)
		case <-t.closed:
			return
		}
	}
	t.inst.group.logger.Debug("Raft stream ended", "remote", st.RemoteAddr().String(), "error", err)
}

// call sends a request on an idle or new connection, and waits at most RPCTimeout for the response.
func (t *transport) call(to hraft.ServerAddress, req rpcRequest) (resp rpcResponse, err error) {
	c, err := t.connect(to)
	if err != nil {
		return resp, err
	}
	if err = c.SetDeadline(time.Now().Add(t.inst.group.cfg.RPCTimeout)); err == nil {
		resp, err = c.call(req)
	}
	if err != nil || !t.release(to, c) {
		_ = c.Close()
	}
	if err == nil && resp.Error != "" {
		err = errors.New(resp.Error)
	}
	return resp, err
}

// connect returns a connection to the replica with the given server ID. It fails if a different replica is at that
// node's address.
func (t *transport) connect(to hraft.ServerAddress) (*rpcConn, error) {
	t.mu.Lock()
	if idle := t.idle[to]; len(idle) > 0 {
		defer t.mu.Unlock()
		t.idle[to] = idle[:len(idle)-1]
		return idle[len(idle)-1], nil
	}
	t.mu.Unlock()
	ctx, cancel := context.WithTimeout(t.inst.ctx, t.inst.group.cfg.RPCTimeout)
	defer cancel()
	c, err := t.inst.group.dial(ctx, stream.KindRaft, t.inst.id, string(to))
	if err != nil {
		return nil, err
	}
	return newRPCConn(c), nil
}

// release keeps a connection for the next call. It returns false if there are enough idle ones, or after Close.
func (t *transport) release(to hraft.ServerAddress, c *rpcConn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.idle == nil || len(t.idle[to]) == pooledStreams {
		return false
	}
	t.idle[to] = append(t.idle[to], c)
	return true
}

// canCampaign returns nil if this replica may request votes. A replica with a full disk could win, because votes need
// no space, and would then block on its first entry. A witness needs a voter to hand over to.
func (t *transport) canCampaign() error {
	switch g := t.inst.group; {
	case g.fenced.Load():
		return errFenced
	case g.node.space().Waiting:
		return errDiskFull
	case g.isDamaged() && !slices.ContainsFunc(g.Reports(), Report.canTakeOver):
		return errWitness
	}
	return nil
}

func (t *transport) RequestVote(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.RequestVoteRequest,
	resp *hraft.RequestVoteResponse) error {
	r, err := t.campaign(to, rpcRequest{Vote: args})
	*resp = r.Vote
	return err
}

func (t *transport) RequestPreVote(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.RequestPreVoteRequest,
	resp *hraft.RequestPreVoteResponse) error {
	r, err := t.campaign(to, rpcRequest{PreVote: args})
	*resp = r.PreVote
	return err
}

// campaign sends a vote request, and retries once per pooled connection. The library tries only once per election, and
// the pool may hold connections to a peer that has restarted since. A duplicate request is harmless.
func (t *transport) campaign(to hraft.ServerAddress, req rpcRequest) (rpcResponse, error) {
	if err := t.canCampaign(); err != nil {
		return rpcResponse{}, err
	}
	deadline := time.Now().Add(t.inst.group.cfg.HeartbeatTimeout)
	for tried := 0; ; tried++ {
		if r, err := t.call(to, req); err == nil || tried == pooledStreams || time.Now().After(deadline) {
			return r, err
		}
	}
}

func (t *transport) TimeoutNow(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.TimeoutNowRequest,
	resp *hraft.TimeoutNowResponse) error {
	r, err := t.call(to, rpcRequest{TimeoutNow: args})
	*resp = r.TimeoutNow
	return err
}

// InstallSnapshot transfers the state to the follower, and then sends the RPC without a body. Like AppendEntries, it
// holds back an error until the follower responds again.
func (t *transport) InstallSnapshot(id hraft.ServerID, to hraft.ServerAddress, args *hraft.InstallSnapshotRequest,
	resp *hraft.InstallSnapshotResponse, _ io.Reader) error {
	err := t.inst.group.sender.deliver(t.inst, string(id), args, func() error {
		r, err := t.call(to, rpcRequest{Snapshot: args})
		*resp = r.Snapshot
		return err
	})
	if err != nil {
		t.awaitFollower(id, args.Term)
	}
	return err
}

// Close is called by Raft after its goroutines have ended, or by Group.open after a failed start. The group has
// disconnected its streams by then, which includes the idle connections.
func (t *transport) Close() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.idle != nil {
		t.idle = nil
		close(t.closed)
	}
	return nil
}

// dial opens a stream to another replica of this group.
func (g *Group) dial(ctx context.Context, k stream.Kind, from, to string) (net.Conn, error) {
	if err := g.streams.Err(); err != nil {
		return nil, err
	}
	c, err := g.node.dial(ctx, identity.NodeOf(to), stream.Preamble{Kind: k, Group: g.id, Formation: g.node.record().Membership.Formation,
		From: from, To: to})
	if err != nil {
		return nil, err
	}
	st, err := g.streams.Add(c, false)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", to, err)
	}
	return st, nil
}
