package raft

import (
	"context"
	"net"
	"slices"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/raft/internal/transport"
)

// The transport calls back into its instance through transport.Replica. rpc_admit.go has the callbacks for incoming requests, and
// rpc_append.go has the callbacks for outgoing appends.
var _ transport.Replica = (*instance)(nil)

func (inst *instance) newTransport() *transport.Transport {
	g := inst.group
	return transport.New(inst.ctx, inst, transport.Config{
		ID:                inst.id,
		Streams:           g.streams,
		Logger:            g.logger,
		LastIndex:         g.log.Last,
		AwaitSynced:       inst.writes.AwaitSynced,
		DiskAllowance:     g.DiskAllowance,
		HeartbeatTimeout:  g.cfg.HeartbeatTimeout,
		HeartbeatInterval: g.cfg.heartbeatInterval(),
		RPCTimeout:        g.cfg.RPCTimeout,
		LiveTimeout:       g.cfg.liveTimeout(),
	})
}

// Dial opens a stream for Raft's RPCs to another replica.
func (inst *instance) Dial(ctx context.Context, to string) (net.Conn, error) {
	return inst.group.dial(ctx, stream.KindRaft, inst.id, to)
}

// CanCampaign returns nil if this replica may request votes. A replica with a full disk may not: the replica could win, because
// votes need no space, and would then block on its first entry. A witness (a damaged replica that still votes) cannot serve as
// leader, so it may campaign only if there is a voter to hand the leadership to.
func (inst *instance) CanCampaign() error {
	switch g := inst.group; {
	case g.reopening.fenced.Load():
		return errFenced
	case g.node.space().Waiting:
		return errDiskFull
	case g.isDamaged() && !slices.ContainsFunc(g.Reports(), Report.canTakeOver):
		return errWitness
	}
	return nil
}

// Leads reports whether this replica is the leader in term, and id is in its configuration.
func (inst *instance) Leads(id hraft.ServerID, term uint64) bool {
	r := inst.group.instance()
	if r != inst || r.raft.State() != hraft.Leader || r.raft.CurrentTerm() != term {
		return false
	}
	return configuration{servers: r.raft.GetConfiguration().Configuration().Servers}.has(string(id))
}

// WritesFor reports whether this replica is writing to its log as a follower of leader in term. Raft cannot answer heartbeats
// during such a write, so the transport then answers that leader's heartbeats itself.
func (inst *instance) WritesFor(leader hraft.ServerID, term uint64) bool {
	// Check for a running write first, and read the leader afterwards. The write could be Raft storing a newer term, which must
	// not count as a write for the old leader. Raft clears its leader before such a write, so the comparison below fails.
	if inst.group.watchdog.logOp.Idle() {
		return false
	}
	_, current := inst.raft.LeaderWithID()
	return current == leader && inst.raft.State() == hraft.Follower && inst.raft.CurrentTerm() == term
}

// Reach returns how well this replica is connected to the other members, for its heartbeat responses; see reach.go.
func (inst *instance) Reach() transport.Reach { return inst.group.reach() }

// SendSnapshot transfers the state to a follower, and then calls install. SendSnapshot logs a failure itself, because the
// transport returns the error to the Raft library only when the follower is reachable again, which can be hours later.
func (inst *instance) SendSnapshot(to string, args *hraft.InstallSnapshotRequest, install func() error) error {
	err := inst.deliverSnapshot(to, args, install)
	if err == nil {
		return nil
	}
	// After a shutdown, a change of leader or the follower's removal, the failure is expected, and this replica does not retry.
	if isInterruption(err) || !inst.Leads(hraft.ServerID(to), args.Term) {
		return err
	}
	const msg = "cannot transfer a snapshot; the leader will retry"
	if inst.logLimiter.Allow(msg, logRepeatInterval) {
		inst.group.logger.Warn(msg, "replica", to, "error", err)
	}
	return err
}

func (inst *instance) deliverSnapshot(to string, args *hraft.InstallSnapshotRequest, install func() error) error {
	g := inst.group
	if g.isDamaged() {
		return errWitness
	}
	inTerm := func() bool { return inst.raft.State() == hraft.Leader && inst.raft.CurrentTerm() == args.Term }
	if err := inst.yieldToSource(to, inTerm); err != nil {
		return err
	}
	return g.sender.Deliver(inst.ctx, snapshot.Request{
		To:      to,
		Term:    args.Term,
		Index:   args.LastLogIndex,
		Dial:    func(ctx context.Context) (net.Conn, error) { return g.dial(ctx, stream.KindTransfer, inst.id, to) },
		InTerm:  inTerm,
		Install: install,
	})
}
