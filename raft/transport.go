package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

// transport wraps hashicorp/raft's network transport for one group, on streams from the mux. It embeds the concrete
// type to keep RequestPreVote; without that method Raft disables pre-vote and only logs a warning.
//
// Raft addresses are server IDs, which the dialer resolves. Raft records a vote by the candidate's address, so votes
// are also tied to server IDs.
type transport struct {
	*hraft.NetworkTransport
	inst  *instance
	acks  *heartbeatAcks
	pacer *idlePacer
	rpcs  chan hraft.RPC
	stop  chan struct{}
	done  chan struct{}
	once  sync.Once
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
	t := &transport{
		NetworkTransport: hraft.NewNetworkTransportWithConfig(&hraft.NetworkTransportConfig{
			Stream:          inst.layer,
			MaxPool:         pooledStreams,
			MaxRPCsInFlight: 1, // no pipelining, which sends a lagging follower only one append per new entry or commit timeout
			Timeout:         inst.group.cfg.RPCTimeout,
			Logger:          newLibLogger(inst.group.logger),
		}),
		inst:  inst,
		acks:  &heartbeatAcks{sentAt: map[hraft.ServerID]time.Time{}, changed: make(chan struct{})},
		pacer: newIdlePacer(inst.group.cfg.heartbeatInterval(), inst.group.log.Last),
		rpcs:  make(chan hraft.RPC),
		stop:  make(chan struct{}),
		done:  make(chan struct{}),
	}
	go t.filter()
	return t
}

// SetHeartbeatHandler disables the heartbeat fast path. On that path a heartbeat can change the term while the leader
// is writing an entry, which then gets the new leader's term and makes the logs diverge (hashicorp/raft#695).
func (t *transport) SetHeartbeatHandler(func(hraft.RPC)) {}

// Consumer returns the RPCs that have passed admit.
func (t *transport) Consumer() <-chan hraft.RPC { return t.rpcs }

// filter forwards admitted RPCs to Raft's main goroutine.
func (t *transport) filter() {
	defer close(t.done)
	for {
		select {
		case <-t.stop:
			return
		case rpc := <-t.NetworkTransport.Consumer():
			if !t.admit(rpc) {
				continue
			}
			select {
			case t.rpcs <- rpc:
			case <-t.stop:
				return
			}
		}
	}
}

// canCampaign returns nil if this replica may request votes. A replica with a full disk could win, because votes need
// no space, and would then block on its first entry.
func (t *transport) canCampaign() error {
	switch g := t.inst.group; {
	case g.fenced.Load():
		return errFenced
	case g.node.space().Waiting:
		return errDiskFull
	}
	return nil
}

func (t *transport) RequestVote(id hraft.ServerID, target hraft.ServerAddress, args *hraft.RequestVoteRequest,
	resp *hraft.RequestVoteResponse) error {
	return t.campaign(func() error { return t.NetworkTransport.RequestVote(id, target, args, resp) })
}

func (t *transport) RequestPreVote(id hraft.ServerID, target hraft.ServerAddress, args *hraft.RequestPreVoteRequest,
	resp *hraft.RequestPreVoteResponse) error {
	return t.campaign(func() error { return t.NetworkTransport.RequestPreVote(id, target, args, resp) })
}

// campaign sends a vote request, and retries once per pooled connection. The library tries only once per election, and
// the pool may hold connections to a peer that has restarted since. A duplicate request is harmless.
func (t *transport) campaign(send func() error) error {
	if err := t.canCampaign(); err != nil {
		return err
	}
	deadline := time.Now().Add(t.inst.group.cfg.HeartbeatTimeout)
	for tried := 0; ; tried++ {
		if err := send(); err == nil || tried == pooledStreams || time.Now().After(deadline) {
			return err
		}
	}
}

// InstallSnapshot transfers the state to the follower, and then sends the RPC without a body. Like AppendEntries, it
// holds back an error until the follower responds again.
func (t *transport) InstallSnapshot(id hraft.ServerID, target hraft.ServerAddress, args *hraft.InstallSnapshotRequest,
	resp *hraft.InstallSnapshotResponse, data io.Reader) error {
	err := t.inst.group.sender.deliver(t.inst, string(id), args, func() error {
		return t.NetworkTransport.InstallSnapshot(id, target, args, resp, data)
	})
	if err != nil {
		t.awaitFollower(id, args.Term)
	}
	return err
}

// Close is called by Raft after its goroutines have ended, or by Group.open after a failed start.
func (t *transport) Close() error {
	t.once.Do(func() {
		close(t.stop)
		_ = t.NetworkTransport.Close()
		<-t.done
	})
	return nil
}

// streamLayer implements hashicorp/raft's StreamLayer on the group's streams.
type streamLayer struct {
	inst     *instance
	accepted chan net.Conn
	closed   chan struct{}
	once     sync.Once
}

// enqueue passes an accepted connection to Accept.
func (l *streamLayer) enqueue(c net.Conn) {
	st, err := l.inst.group.streams.add(c, true)
	if err != nil {
		return
	}
	select {
	case l.accepted <- st:
	case <-l.closed:
		_ = st.Close()
	}
}

func (l *streamLayer) Accept() (net.Conn, error) {
	select {
	case c := <-l.accepted:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *streamLayer) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

// Addr returns this replica's Raft address, which is its server ID.
func (l *streamLayer) Addr() net.Addr { return serverAddr(l.inst.id) }

type serverAddr string

func (a serverAddr) Network() string { return "posthouse" }
func (a serverAddr) String() string  { return string(a) }

// Dial connects to the replica with the given server ID. It fails if a different replica is at that node's address.
func (l *streamLayer) Dial(to hraft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(l.inst.ctx, timeout)
	defer cancel()
	return l.inst.group.dial(ctx, kindRaft, l.inst.id, string(to))
}

// dial opens a stream to another replica of this group.
func (g *Group) dial(ctx context.Context, k streamKind, from, to string) (net.Conn, error) {
	if err := g.streams.err(); err != nil {
		return nil, err
	}
	c, err := g.node.dial(ctx, nodeOf(to), preamble{Kind: k, Group: g.id, Formation: g.node.record().Membership.Formation,
		From: from, To: to})
	if err != nil {
		return nil, err
	}
	st, err := g.streams.add(c, false)
	if err != nil {
		return nil, fmt.Errorf("dial %s: %w", to, err)
	}
	return st, nil
}
