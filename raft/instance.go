package raft

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/raft/internal/raftstore"
	"github.com/posthouse/posthouse/raft/internal/transport"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/logrepeat"
	"github.com/posthouse/posthouse/storage/tick"
)

// instance is one run of hashicorp/raft for a Group, together with its transport. Group.open starts an instance, and the Group
// can close it and open another.
type instance struct {
	group   *Group
	id      string // the replica's ID in Raft's configuration
	raft    *hraft.Raft
	logs    hraft.LogStore
	writes  *raftstore.Writes
	trans   *transport.Transport
	commits commitHistory
	ctx     context.Context
	cancel  context.CancelFunc
	wg      sync.WaitGroup

	logLimiter logrepeat.Limiter

	configMu sync.Mutex // serializes instance.reconfigure

	mu      sync.Mutex
	waiting int // the number of pending Raft futures that await has started
	closing bool
	idle    chan struct{} // closed once closing is set and waiting is 0
}

// checkConsistency verifies that the log, the state (the state machine's data) and the snapshot record agree before Raft starts.
// There are no snapshot files: the snapshot record only says up to which log index the state on disk is complete. Raft checks
// nothing itself, because NoSnapshotRestoreOnStart is set.
//
// checkConsistency also loads the record's index, term and configuration. It discards a log that does not continue from the
// record. A crash during a snapshot installation can leave such a log behind.
func (g *Group) checkConsistency() error {
	metas, err := g.snapshots.List()
	if err != nil {
		return err
	}
	var index uint64
	if len(metas) > 0 {
		m := metas[0]
		index = m.Index
		if _, err := raftstore.ReconcileLog(g.log, m.Index, m.Term); err != nil {
			return err
		}
		g.fsm.setConfig(configuration{m.ConfigurationIndex, m.Configuration.Servers})
		g.snapshots.SetLast(m.Index, m.Term)
	}
	applied := g.state.Applied()
	switch first, last := g.log.First(), g.log.Last(); {
	case applied < index:
		// Raft would resume after the record's index, and never apply the entries that the state lacks.
		return fmt.Errorf("%w: group %d: the state ends at index %d, before its snapshot record at %d", ErrInconsistent, g.id,
			applied, index)
	case last != 0 && first > index+1 && applied == 0:
		// Entries are missing and the state is empty. Its directory was probably moved, which the operator may be able to undo.
		return fmt.Errorf("%w: group %d: the log starts at index %d, but the state is missing; "+
			"put the state directory back if it is intact; otherwise %s", ErrInconsistent, g.id, first, storage.RemedySingleNode)
	case last != 0 && first > index+1:
		// Raft needs every entry after the record.
		return fmt.Errorf("%w: group %d: the log starts at index %d, but the snapshot record ends at %d", ErrInconsistent, g.id,
			first, index)
	case applied > max(last, index, g.maxStateAhead()):
		// The log has lost entries that were applied. Neither an installed snapshot nor a deliberate discard of the log explains
		// that.
		return fmt.Errorf("%w: group %d: the state is at index %d, but the log ends at %d", ErrInconsistent, g.id, applied, last)
	}
	return nil
}

// maxStateAhead returns the index up to which the state may be ahead of the log, because the state came from a snapshot or the
// log was discarded.
func (g *Group) maxStateAhead() uint64 {
	var a uint64
	if r, ok := g.state.Restored(); ok {
		a = r.Index
	}
	return max(a, g.node.record().Reseeded[g.id])
}

// open starts a Raft instance.
func (g *Group) open() (*instance, error) {
	if err := g.checkConsistency(); err != nil {
		return nil, err
	}
	g.watchdog.logOp.Begin()
	err := g.bootstrap()
	if err == nil {
		g.watchdog.logOp.Advance()
		// A replica with an unwritable log must not become a candidate. Such a replica would keep winning elections, and then
		// fail to write the first entry of each term (hashicorp/raft#614).
		err = g.log.Probe()
	}
	g.watchdog.logOp.End()
	if err != nil {
		return nil, err
	}
	inst := &instance{group: g, id: g.Replica(), commits: newCommitHistory(g.cfg), idle: make(chan struct{})}
	inst.ctx, inst.cancel = context.WithCancel(g.ctx)
	inst.writes = raftstore.NewWrites(&g.watchdog.logOp, inst.leadsOtherVoters)
	inst.trans = inst.newTransport()
	logs := raftstore.NewLog(g.log, inst.writes, g.sender.FirstNeeded, g.node.fatal)
	inst.logs = inst.trans.PaceLog(logs)
	stable := raftstore.NewStable(g.log, inst.writes, g.node.fatal)
	g.reopening.fenced.Store(false)
	r, err := hraft.NewRaft(g.raftConfig(inst.id), g.fsm, inst.logs, stable, g.snapshots, inst.trans)
	if err != nil {
		inst.cancel()
		_ = inst.trans.Close()
		return nil, fmt.Errorf("start raft: %w", err)
	}
	inst.raft = r
	stopped := g.status.setInstance(inst)
	// If the group has failed while Raft was starting, the streams must stay disconnected.
	if !stopped {
		g.streams.Resume()
	}
	inst.wg.Go(inst.watchLeadership)
	inst.wg.Go(func() { tick.Every(inst.ctx, reportInterval, inst.manageMembers) })
	return inst, nil
}

func (g *Group) raftConfig(id string) *hraft.Config {
	c := hraft.DefaultConfig()
	c.LocalID = hraft.ServerID(id)
	c.ProtocolVersion = 3
	c.HeartbeatTimeout = g.cfg.HeartbeatTimeout
	c.ElectionTimeout = g.cfg.HeartbeatTimeout
	// Use the longest leader lease that Raft allows. Heartbeats can be slow, because they wait for Raft's main goroutine
	// (Transport.SetHeartbeatHandler disables the fast path), and a leader steps down when its lease expires.
	c.LeaderLeaseTimeout = g.cfg.HeartbeatTimeout
	c.CommitTimeout = commitTimeout
	c.MaxAppendEntries = appendEntries
	c.BatchApplyCh = false // With a buffered channel, Raft.Apply would enqueue at once, and its timeout would have no effect.
	c.TrailingLogs = g.cfg.TrailingMax
	c.SnapshotInterval = 24 * time.Hour // truncate.go triggers snapshots by size instead
	c.SnapshotThreshold = 1 << 62
	c.PreVoteDisabled = false
	c.ShutdownOnRemove = true
	c.NoSnapshotRestoreOnStart = true
	c.NoLegacyTelemetry = true
	c.Logger = newLibLogger(g.logger)
	return c
}

// reconfigure changes some of Raft's settings, without undoing a concurrent change of other settings.
func (inst *instance) reconfigure(change func(*hraft.ReloadableConfig)) error {
	inst.configMu.Lock()
	defer inst.configMu.Unlock()
	c := inst.raft.ReloadableConfig()
	change(&c)
	return inst.raft.ReloadConfig(c)
}

// bootstrap writes the initial configuration to the empty log of a founder (a node that formed the cluster). Every founder writes
// the same entry. hashicorp/raft's own bootstrap is not used because it cannot resume after a crash between writing the term and
// the entry.
func (g *Group) bootstrap() error {
	m := g.node.record().Membership
	// Only a founder's first replica bootstraps, and only while empty. A replica whose log was discarded (Generation is not 0)
	// rejoins as a new member.
	if !m.Founder(g.node.self) || g.log.Generation() != 0 || g.log.Last() != 0 || g.state.Applied() != 0 {
		return nil
	}
	if metas, err := g.snapshots.List(); err != nil || len(metas) > 0 {
		return err
	}
	var c hraft.Configuration
	for _, self := range m.Initial {
		id := membership.ServerID(self, 0)
		c.Servers = append(c.Servers, hraft.Server{Suffrage: hraft.Voter, ID: hraft.ServerID(id), Address: hraft.ServerAddress(id)})
	}
	if err := g.log.SetTerm(max(g.log.Term(), 1)); err != nil {
		return fmt.Errorf("bootstrap group: %w", err)
	}
	if err := g.log.Append([]storage.Entry{{Index: 1, Term: 1, Type: uint8(hraft.LogConfiguration),
		Data: hraft.EncodeConfiguration(c)}}); err != nil {
		return fmt.Errorf("bootstrap group: %w", err)
	}
	return nil
}

// leadsOtherVoters reports whether this replica is a leader that cannot commit alone.
func (inst *instance) leadsOtherVoters() bool {
	// Raft's goroutines can call this method before Group.open has set inst.raft, so first check that inst is the group's open
	// instance.
	if inst.group.instance() != inst || inst.raft.State() != hraft.Leader {
		return false
	}
	isOtherVoter := func(s hraft.Server) bool { return s.Suffrage == hraft.Voter && string(s.ID) != inst.id }
	return slices.ContainsFunc(inst.raft.GetConfiguration().Configuration().Servers, isOtherVoter)
}

// peerLeads reports whether a live peer is the group's leader, in minTerm or later.
func (g *Group) peerLeads(minTerm uint64) bool {
	for _, gs := range g.peerReplicas() {
		if gs.Leader && gs.Term >= minTerm {
			return true
		}
	}
	return false
}

// close shuts the instance down. It first waits for pending futures, because Raft may never complete a future that is still
// queued at shutdown.
func (inst *instance) close() {
	g := inst.group
	g.proposer.endEpoch(0, ErrNotLeader)
	inst.mu.Lock()
	inst.closing = true
	if inst.waiting == 0 {
		close(inst.idle)
	}
	inst.mu.Unlock()
	// Wait for the pending futures for at most four heartbeat timeouts. That is enough even without a quorum, because the leader
	// then steps down within two timeouts, which completes the futures.
	ctx, cancel := context.WithTimeout(context.Background(), 4*g.cfg.HeartbeatTimeout)
	defer cancel()
	select {
	case <-inst.idle:
	case <-ctx.Done():
	}
	_ = g.proposer.drain(ctx)
	inst.cancel()
	g.streams.Disconnect(fmt.Errorf("%w: the replica is closed", errDisconnected))
	_ = inst.raft.Shutdown().Error() // waits for Raft's goroutines and closes the transport
	inst.writes.Wait()
	inst.wg.Wait()
	g.streams.Wait()
	// Raft has stopped, and will never complete the proposals that are still in flight.
	g.proposer.abandon()
	g.status.setInstance(nil)
	g.announce(0, "")
}

// await starts a Raft operation, and waits until the operation completes or ctx is done. The operation may continue after await
// returns; instance.close waits for such operations.
func (inst *instance) await(ctx context.Context, start func() hraft.Future) error {
	inst.mu.Lock()
	if inst.closing {
		inst.mu.Unlock()
		return ErrClosed
	}
	inst.waiting++
	inst.mu.Unlock()
	done := make(chan error, 1)
	go func() {
		err := start().Error()
		inst.mu.Lock()
		inst.waiting--
		if inst.closing && inst.waiting == 0 {
			close(inst.idle)
		}
		inst.mu.Unlock()
		done <- err
	}()
	select {
	case err := <-done:
		return translateError(err)
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", ErrTimeout, ctx.Err())
	}
}

// translateError maps Raft's errors to ErrNotLeader if the operation had no effect, and to ErrUnknown otherwise.
func translateError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, hraft.ErrNotLeader), errors.Is(err, hraft.ErrEnqueueTimeout), errors.Is(err, hraft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("%w: %w", ErrNotLeader, err)
	}
	return fmt.Errorf("%w: %w", ErrUnknown, err)
}
