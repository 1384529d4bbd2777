package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/snapshot"
	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/tick"
)

var errDisconnected = errors.New("the replica is disconnected")

// Group is this node's replica of one Raft group. It is safe for concurrent use.
//
// A Group can outlive its instance, which is one run of hashicorp/raft. For example, the instance is reopened when a snapshot is
// installed over a longer log, and is closed while the replica is dormant (only other members store the group).
type Group struct {
	// No field is reassigned once the group has started. Mutable state is inside the components below, each of which has its own
	// lock or owning goroutine.
	node   *Node
	cfg    *Config
	id     uint32
	logger *slog.Logger
	log    *storage.Log
	state  *storage.State
	opened *membership.DurableState // the term and last index at opening; nil if the replica was too damaged to vote

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	fsm       *fsm
	snapshots *snapshot.Store
	streams   *stream.Set
	proposer  *proposer
	clock     *groupClock
	sender    *snapshot.Sender
	receiver  *snapshot.Receiver
	space     *spaceGuard
	dormancy  *dormancy
	cuts      *cutPoints
	comparer  *comparer

	status    replicaStatus
	reopening reopenSignals
	leading   leaderSignals
	watchdog  watchdogState
	catchUp   catchUpState
	counts    groupCounters
}

// reopenSignals asks the goroutine of Group.run to close the Raft instance. Any goroutine may set the signals, but only Group.run
// resets them.
type reopenSignals struct {
	requests chan string // capacity 1; carries the reason
	fenced   atomic.Bool // Set by Group.reopen. The replica must not vote until the instance is reopened.
}

// newIdleGroup returns a Group whose data has been neither checked nor loaded.
func newIdleGroup(n *Node, id uint32, sm StateMachine) (*Group, error) {
	log := n.cfg.Store.Log(id)
	state, err := n.cfg.Store.State(id)
	if err != nil {
		return nil, err
	}
	g := &Group{
		node: n, cfg: &n.cfg, id: id, log: log, state: state,
		logger:    n.logger.With("group", id),
		streams:   stream.NewSet(),
		status:    replicaStatus{replica: membership.ServerID(n.self, log.Generation()), watchers: map[*watcher]struct{}{}},
		reopening: reopenSignals{requests: make(chan string, 1)},
		leading:   leaderSignals{epochChanged: make(chan struct{}, 1), transferring: make(chan struct{}, 1)},
		// The zero sample requires nothing of the replica until the history spans the lag.
		catchUp: catchUpState{committed: commitHistory{lag: maxVoterLag, samples: []sample{{}}}},
	}
	g.ctx, g.cancel = context.WithCancel(context.Background())
	g.snapshots = snapshot.NewStore(g.ctx, state)
	g.fsm = &fsm{group: g, state: state, sm: sm, batch: state.NewBatch(), op: &g.watchdog.applyOp, fatal: n.fatal}
	g.fsm.batch.OnProgress(g.watchdog.applyOp.Advance)
	g.proposer = newProposer(g)
	g.clock = &groupClock{group: g}
	g.sender = snapshot.NewSender(g.snapshotConfig(), snapshotHost{g})
	g.receiver = snapshot.NewReceiver(g.ctx, g.snapshotConfig(), snapshotHost{g})
	g.dormancy = &dormancy{group: g}
	g.space = &spaceGuard{group: g}
	g.cuts = &cutPoints{group: g}
	g.comparer = &comparer{group: g}
	return g, nil
}

func newGroup(n *Node, id uint32, sm StateMachine) (*Group, error) {
	g, err := newIdleGroup(n, id, sm)
	if err != nil {
		return nil, err
	}
	g.status.damaged = g.findDamage()
	if reason := cmp.Or(n.record().Excluded, n.record().Removed[id]); reason != "" {
		g.status.err = fmt.Errorf("%w: %s", ErrRemoved, reason)
	} else if g.status.damaged == nil || g.canWitness(g.status.damaged) {
		// Check the log only if Raft will use it: the replica is intact, or is a witness, which has lost only payloads and still
		// votes (damage.go). Group.repair discards any other log.
		if err := g.checkConsistency(); err != nil {
			return nil, err
		}
		g.opened = &membership.DurableState{Term: g.log.Term(), Last: max(g.log.Last(), g.snapshots.Last().Index)}
	}
	if err := g.fsm.load(); err != nil {
		return nil, err
	}
	g.dormancy.update(n.roster.current())
	return g, nil
}

func (g *Group) start() {
	if g.status.err != nil {
		g.logger.Error("replica is not running", "error", g.status.err)
	}
	g.wg.Go(g.run)
	g.wg.Go(g.proposer.submit)
	g.wg.Go(g.proposer.complete)
	g.wg.Go(func() { tick.Every(g.ctx, truncateInterval, g.truncate) })
	if !g.cfg.NoBalance {
		g.wg.Go(func() { tick.Every(g.ctx, g.cfg.BalanceInterval, newBalancer(g).check) })
	}
	g.wg.Go(func() { tick.Every(g.ctx, reportInterval, g.clock.check) })
	g.wg.Go(func() { tick.Every(g.ctx, compareCheckInterval, g.comparer.check) })
}

// run waits for the cluster to form, and then keeps a Raft instance open until the group closes or fails.
func (g *Group) run() {
	select {
	case <-g.ctx.Done():
		return
	case <-g.node.formed:
	}
	if err := (lineage{g.node}).awaitPeers(g); err != nil {
		g.fail(err)
	}
	// Group.repair returns when the damaged log has been discarded, or when the group has closed or failed.
	if g.status.damaged != nil && g.Err() == nil { // No lock is needed, because only this goroutine changes status.damaged.
		g.repair(g.status.damaged)
	}
	g.runInstances(g.ctx)
}

// runInstances keeps a Raft instance open, unless the replica is dormant, until ctx ends or the replica fails.
func (g *Group) runInstances(ctx context.Context) {
	for {
		g.dormancy.wait(ctx)
		if ctx.Err() != nil || g.Err() != nil {
			return
		}
		inst, err := g.open()
		if err != nil {
			g.fail(err)
			return
		}
		select {
		case <-ctx.Done():
		case reason := <-g.reopening.requests:
			g.logger.Info("reopening the replica", "reason", reason)
		}
		inst.close()
		g.space.discardIfRequested()
		g.dormancy.discardIfRequested()
	}
}

// fail stops this replica permanently. The node's other groups keep running.
func (g *Group) fail(err error) {
	g.status.fail(err)
	g.streams.Disconnect(err)
	g.logger.Error("replica stopped", "error", err)
	trySend(g.reopening.requests, "the replica failed") // closes the instance; runInstances then sees the error
}

// remove stops this replica permanently with ErrRemoved, unless the replica has already stopped.
func (g *Group) remove(reason string) {
	if g.Err() == nil {
		g.fail(fmt.Errorf("%w: %s", ErrRemoved, reason))
	}
}

// reopen asks Group.run to replace the Raft instance. The replica does not vote until the new instance is open.
func (g *Group) reopen(reason string) {
	g.reopening.fenced.Store(true)
	g.streams.Disconnect(fmt.Errorf("%w: %s", errDisconnected, reason))
	trySend(g.reopening.requests, reason)
}

// close completes all proposals and stops the replica.
func (g *Group) close() {
	g.proposer.close()
	g.cancel()
	g.wg.Wait()
	g.streams.Disconnect(ErrClosed)
	g.streams.Wait()
	g.sender.Close()
	g.receiver.Close()
	g.fsm.batch.Close()
	watchers := g.status.close()
	g.announce(0, "")
	for _, w := range watchers {
		w.stop()
	}
}

// ID returns the group's ID.
func (g *Group) ID() uint32 { return g.id }

// Err returns nil while the replica can run. Otherwise the error wraps ErrRemoved or ErrClosed, or gives the reason why the
// replica could not be opened.
func (g *Group) Err() error { return g.status.failure() }

// instance returns the open Raft instance, or nil.
func (g *Group) instance() *instance { return g.status.instance() }

// Barrier waits until all earlier proposals are applied on this replica. It returns ErrNotLeader on a follower.
func (g *Group) Barrier(ctx context.Context) error {
	inst := g.instance()
	if inst == nil {
		return ErrNotLeader
	}
	return inst.await(ctx, func() hraft.Future { return inst.raft.Barrier(0) })
}

// VerifyLeader returns nil once a quorum has acknowledged, after the call began, that this replica is the leader. The call costs
// a round of heartbeats and no disk write. As long as Leadership.Epoch does not change, a read of the state after a successful
// VerifyLeader is linearizable.
func (g *Group) VerifyLeader(ctx context.Context) error {
	inst := g.instance()
	if inst == nil || inst.raft.State() != hraft.Leader {
		return ErrNotLeader
	}
	inst.trans.BeginVerify()
	defer inst.trans.EndVerify()
	return inst.await(ctx, func() hraft.Future { return inst.raft.VerifyLeader() })
}

// Members returns the group's latest configuration. It does not block.
func (g *Group) Members() []Member {
	var servers []hraft.Server
	if inst := g.instance(); inst != nil {
		servers = inst.raft.GetConfiguration().Configuration().Servers
	} else {
		_, _, c := g.fsm.current()
		servers = c.servers
	}
	self := g.Replica()
	ms := make([]Member, len(servers))
	for i, s := range servers {
		id := string(s.ID)
		ms[i] = Member{Replica: id, Node: membership.NodeOf(id), Voter: s.Suffrage == hraft.Voter, Self: id == self}
	}
	return ms
}

// CommittedVoters returns the sorted names of the voters in the newest committed configuration that this replica or a
// live peer has applied. It does not block.
func (g *Group) CommittedVoters() (nodes []string) {
	newest := g.report()
	for _, gs := range g.peerReplicas() {
		if gs.Config > newest.Config {
			newest = *gs
		}
	}
	for _, id := range newest.Members {
		if !slices.Contains(newest.Nonvoters, id) {
			nodes = append(nodes, membership.NodeOf(id))
		}
	}
	slices.Sort(nodes)
	return nodes
}

// Replica returns this replica's ID in Raft's configuration. The ID changes whenever the log is discarded.
func (g *Group) Replica() string { return g.status.serverID() }

// dial opens a stream to another replica of this group.
func (g *Group) dial(ctx context.Context, k stream.Kind, from, to string) (net.Conn, error) {
	if err := g.streams.Err(); err != nil {
		return nil, err
	}
	c, err := g.node.dial(ctx, membership.NodeOf(to), stream.Preamble{Kind: k, Group: g.id, Formation: g.node.record().Membership.Formation,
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

// route returns the handler for a connection to this group, or nil and a refusal.
func (g *Group) route(p stream.Preamble) (func(net.Conn), stream.Response) {
	if err := g.Err(); err != nil {
		return nil, stream.Refuse(stream.StatusNoGroup, err.Error())
	}
	if me := g.Replica(); p.To != me {
		return nil, stream.Refuse(stream.StatusWrongReplica, fmt.Sprintf("this replica is %s, not %s", me, p.To))
	}
	if err := g.streams.Err(); err != nil {
		return nil, stream.Refuse(stream.StatusDisconnected, err.Error())
	}
	ok := stream.Response{Text: g.node.incarnation.String()}
	switch p.Kind {
	case stream.KindRaft:
		inst := g.instance()
		if inst == nil {
			return nil, stream.Refuse(stream.StatusNoGroup, fmt.Sprintf("group %d is not running on this node yet", g.id))
		}
		return inst.trans.Serve, ok
	case stream.KindTransfer:
		return g.receiver.Serve, ok
	case stream.KindCut:
		return g.cuts.serve, ok
	}
	return nil, stream.Refuse(stream.StatusRefused, fmt.Sprintf("unsupported stream kind %d", p.Kind))
}
