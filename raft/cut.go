package raft

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/stream"
)

// A consistent cut is the state of all groups at one instant, as after a power loss of the whole cluster. It consists of one
// export (a copy of the state) per group. Exporting each group independently is not enough: a message that moves from group A to
// group B is in neither export if B is exported before the move and A after the move. So Node.Cut pauses all leaders together:
//
//  1. The caller (the node that runs Cut) connects to each group's leader. No leader pauses until all have answered the
//     handshake.
//  2. Each leader begins a hold: the leader pauses new commands, waits for the commands in flight, and returns the position (term
//     and number) of the last command.
//  3. One replica of each group is armed, which means that the replica starts an export on reaching that position. The caller's
//     own replica is armed if it is a caught-up voter, and otherwise the leader's replica.
//  4. Each leader checks that its hold has not expired, resumes, and then verifies with a quorum that it has led without
//     interruption. This proves that at step 3 every position was the group's last committed command.
//  5. The armed replicas reach the positions. A lagging replica delays only this step, during which no leader is paused.
//
// A failure in any step discards the attempt. A leader also resumes when the caller's connection breaks, and after maxHold (1 s).
//
// It would be simpler in step 3 to always arm the leader's replica. But an export does not survive a restart of its node, so a
// long backup would then fail whenever one of the leaders' nodes restarts, even if the caller has a replica of every group.

const (
	// maxHold bounds how long one attempt delays a group's commands. The value is far below the timeout after which a leader
	// counts as stalled and is replaced. When disks are slow, both times grow by Group.DiskAllowance.
	maxHold = time.Second
	// cutRetryInterval is the shortest wait between two attempts.
	cutRetryInterval = 100 * time.Millisecond
	// maxCutDials limits the concurrent handshakes, because a peer admits only a few at a time.
	maxCutDials = 4
)

var (
	errNoLeader    = errors.New("no leader")
	errHoldExpired = fmt.Errorf("the leaders did not all pause within %v", maxHold)
	errCutPassed   = errors.New("this replica has passed the leader's position")
)

// Cut returns exports of all groups, by group ID, including the groups that this node does not store. The exports contain exactly
// the commands that were committed at one instant during the call. The caller must close the exports.
//
// Cut needs a leader and a quorum in every group, and delays the groups' commands by about two round trips. It retries until ctx
// ends, and then returns an error that wraps ErrTimeout and describes the last failure.
func (n *Node) Cut(ctx context.Context) (map[uint32]Export, error) {
	var last error
	for {
		start := time.Now()
		exports, err := tryCut(ctx, n.allGroups())
		if err == nil {
			return exports, nil
		}
		// If ctx has interrupted this attempt, the previous attempt's error says more about the cause.
		if last == nil || ctx.Err() == nil {
			last = err
		}
		n.logger.Debug("consistent cut failed", "error", err)
		select {
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", ErrTimeout, last)
		case <-n.ctx.Done():
			return nil, ErrClosed
		// Wait twice as long as the attempt may have paused the leaders, so that failing attempts pause the leaders for at most a
		// third of the time.
		case <-time.After(max(cutRetryInterval, 2*min(time.Since(start), maxHold))):
		}
	}
}

// tryCut makes one attempt. In terms of the steps at the top of this file, connect is step 1, hold is steps 2 and 3, release is
// step 4, and await is step 5.
func tryCut(ctx context.Context, groups []*Group) (map[uint32]Export, error) {
	cuts := make([]*groupCut, len(groups))
	for i, g := range groups {
		cuts[i] = &groupCut{group: g}
		defer cuts[i].close()
	}
	// Run one step for all groups concurrently. The first failure cancels the step for the other groups.
	each := func(limit int, step func(*groupCut, context.Context) error) error {
		steps, ctx := errgroup.WithContext(ctx)
		steps.SetLimit(limit)
		for _, c := range cuts {
			steps.Go(func() error {
				if err := step(c, ctx); err != nil {
					return fmt.Errorf("group %d: %w", c.group.id, err)
				}
				return nil
			})
		}
		return steps.Wait()
	}
	if err := each(maxCutDials, (*groupCut).connect); err != nil {
		return nil, err
	}
	if err := each(-1, (*groupCut).hold); err != nil {
		return nil, err
	}
	if err := each(-1, (*groupCut).release); err != nil {
		return nil, err
	}
	if err := each(-1, (*groupCut).await); err != nil {
		return nil, err
	}
	if len(groups) > 0 {
		// All groups share one database, so this flush covers every local export.
		if err := groups[0].state.Flush(ctx); err != nil {
			return nil, err
		}
	}
	exports := map[uint32]Export{}
	for _, c := range cuts {
		exports[c.group.id] = c.export
		c.export = nil // the caller owns the export, so the deferred close must skip it
	}
	return exports, nil
}

// groupCut is the caller's state for one group during one attempt.
type groupCut struct {
	group  *Group
	leader *cutClient // nil before connect
	remote bool       // export is read from the leader's replica; export.Close then closes the connection to the leader
	export pendingExport
}

// pendingExport is an Export of an armed replica, which may not have reached the leader's position yet. await waits for that.
// Until await has succeeded, Close is the only method of Export that may be called.
type pendingExport interface {
	Export
	await(ctx context.Context) error
}

func (c *groupCut) connect(ctx context.Context) error {
	g := c.group
	self := g.Replica()
	leader := g.cuts.leader()
	var conn net.Conn
	switch leader {
	case "":
		return errNoLeader
	case self:
		// This replica is the leader. A pipe lets the caller use the same protocol as with a remote leader.
		var server net.Conn
		conn, server = net.Pipe()
		go g.cuts.serve(server)
	default:
		ctx, cancel := context.WithTimeout(ctx, g.cfg.RPCTimeout)
		defer cancel()
		formation := g.node.record().Membership.Formation
		preamble := stream.Preamble{Kind: stream.KindCut, Group: g.id, Formation: formation, From: self, To: leader}
		var err error
		if conn, err = g.node.dial(ctx, membership.NodeOf(leader), preamble); err != nil {
			return err
		}
	}
	// Register the connection with the node and not with the group, because this node may have no running replica of the group.
	st, err := g.node.control.Add(conn, false)
	if err != nil {
		return err
	}
	c.leader = &cutClient{conn: st, node: membership.NodeOf(leader), timeout: maxHold + g.DiskAllowance() + g.cfg.RPCTimeout}
	return nil
}

func (c *groupCut) hold(ctx context.Context) error {
	g := c.group
	remote := !g.cuts.canExport()
	r, err := c.leader.call(ctx, cutRequest{Op: cutHold, Export: remote})
	if err != nil {
		return err
	}
	c.remote = remote
	if remote {
		c.export = &remoteExport{source: c.leader, timeout: g.cfg.TransferIdle}
	} else {
		c.export = g.cuts.arm(position{term: r.Term, n: r.N})
	}
	return nil
}

func (c *groupCut) release(ctx context.Context) error {
	_, err := c.leader.call(ctx, cutRequest{Op: cutRelease})
	return err
}

func (c *groupCut) await(ctx context.Context) error { return c.export.await(ctx) }

func (c *groupCut) close() {
	if c.export != nil {
		_ = c.export.Close()
	}
	if c.leader != nil && !c.remote {
		_ = c.leader.conn.Close()
	}
}

// leader returns the server ID of the group's leader, or "" if this node knows none.
func (p *cutPoints) leader() (id string) {
	g := p.group
	if inst := g.instance(); inst != nil && p.canExport() {
		_, leader := inst.raft.LeaderWithID()
		return string(leader)
	}
	// This node has no caught-up replica, and so may get no heartbeats from the leader. Find the leader in the peers' statuses.
	var term uint64
	for _, gs := range g.peerReplicas() {
		if gs.Leader && gs.Term > term {
			id = gs.Replica
			term = gs.Term
		}
	}
	return id
}

// serve runs the leader's side of one attempt, and then serves the export if the caller has requested an export. It closes conn.
func (p *cutPoints) serve(conn net.Conn) {
	g := p.group
	// Register the connection with the node and not with the group, so that an export continues after the replica loses
	// leadership or is removed from the group.
	st, err := g.node.control.Add(conn, true)
	if err != nil {
		return
	}
	defer st.Close()
	caller := &cutServer{conn: st, timeout: maxHold + g.DiskAllowance() + g.cfg.RPCTimeout}
	hold, ok := caller.receive()
	if !ok || hold.Op != cutHold {
		return
	}
	leadership := g.Leadership()
	if !leadership.Leader {
		caller.respond(cutResponse{}, errNoLeader)
		return
	}
	// Pause new commands. They resume, exactly once, when the caller sends cutRelease, maxHold expires, or this function returns.
	g.proposer.pause()
	held, release := context.WithTimeout(g.ctx, maxHold+g.DiskAllowance())
	defer release()
	context.AfterFunc(held, g.proposer.resume)
	if g.proposer.drain(held) != nil {
		caller.respond(cutResponse{}, errHoldExpired)
		return
	}
	_, pos, _ := g.fsm.current()
	var export *localExport
	if hold.Export {
		export = p.arm(pos)
		defer export.Close()
	}
	if !caller.respond(cutResponse{Term: pos.term, N: pos.n}, nil) {
		return
	}
	// The caller sends the release after a replica of every group has been armed.
	if request, ok := caller.receive(); !ok || request.Op != cutRelease {
		return
	}
	if held.Err() != nil {
		// The proposer resumed before all replicas were armed, so the positions may not belong to the same instant.
		caller.respond(cutResponse{}, errHoldExpired)
		return
	}
	release()
	// Verify that this replica has led throughout the hold. If it was deposed without noticing, a new leader may have committed
	// commands after the position that was returned above. The check comes after release(), so that no command waits for the
	// check.
	if caller.respond(cutResponse{}, p.verifyEpoch(leadership)) && export != nil {
		caller.serveExport(g.ctx, export)
	}
}

// verifyEpoch returns nil if a quorum confirms that this replica has led without interruption since l was read.
func (p *cutPoints) verifyEpoch(l Leadership) error {
	g := p.group
	ctx, cancel := context.WithTimeout(g.ctx, g.cfg.RPCTimeout)
	defer cancel()
	if err := g.VerifyLeader(ctx); err != nil {
		return fmt.Errorf("no quorum confirms the leader: %w", err)
	}
	if g.Status().Term != l.Term || g.proposer.currentEpoch() != l.Epoch {
		return errors.New("the leader has changed")
	}
	return nil
}
