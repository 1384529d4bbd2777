package raft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/tick"
)

// leaderSignals connects the goroutine of watchLeadership, and the callers of TransferLeadership, with the rest of a group.
// It outlives a Raft instance, and needs no lock.
type leaderSignals struct {
	epochChanged chan struct{} // capacity 1; tells watchLeadership that an epoch has ended, or may be announced
	transferring chan struct{} // capacity 1; full during a leadership transfer
	gap          atomic.Int64  // written by watchLeadership; see Group.LeaderGap
}

// watchLeadership keeps the group's Leadership in step with the Raft instance.
//
// LeaderCh can drop transitions, so every wake-up rereads the whole state, and the term distinguishes regained
// leadership from unbroken leadership. A new leader is announced only after a barrier of its own term is applied. By
// then it has applied all earlier commits and knows the number of the next command.
func (inst *instance) watchLeadership() {
	g := inst.group
	leaderChanges := make(chan hraft.Observation, 1)
	obs := hraft.NewObserver(leaderChanges, false, func(o *hraft.Observation) bool {
		_, ok := o.Data.(hraft.LeaderObservation)
		return ok
	})
	inst.raft.RegisterObserver(obs)
	defer inst.raft.DeregisterObserver(obs)
	w := leadershipWatch{inst: inst, ready: make(chan prepared, 1)}
	for {
		w.poll()
		w.updateElectionTimeout()
		wait := min(inst.checkLeaderContact(w.changedAt), tick.Until(g.cfg.heartbeatInterval()))
		select {
		case <-inst.ctx.Done():
			g.proposer.endEpoch(0, ErrNotLeader)
			w.wg.Wait()
			return
		case r := <-w.ready:
			w.begin(r)
			w.backingOff = r.err != nil
		case <-inst.raft.LeaderCh():
		case <-leaderChanges:
		case <-g.leading.epochChanged:
		case <-time.After(wait):
			w.backingOff = false
		}
	}
}

// leadershipWatch is the state of watchLeadership's goroutine.
type leadershipWatch struct {
	inst       *instance
	term       uint64 // the term in which this replica leads, or 0
	preparing  bool
	backingOff bool // the last preparation failed; retry at the next tick
	ready      chan prepared
	wg         sync.WaitGroup

	leader    string    // the leader's node at the previous poll, or ""
	changedAt time.Time // when leader last changed
	lostAt    time.Time // the last contact with the previous leader; zero if there was none

	timerEnds time.Time // the latest end of the timer that updateElectionTimeout last restarted
}

type prepared struct {
	term uint64
	err  error
}

// poll compares Raft's state with the announced one, and prepares an epoch if this replica leads without one.
func (w *leadershipWatch) poll() {
	g, r := w.inst.group, w.inst.raft
	term := r.CurrentTerm()
	leads := r.State() == hraft.Leader
	if r.CurrentTerm() != term {
		leads = false // the term changed meanwhile; the next poll decides
	}
	if w.term != 0 && (!leads || w.term != term) {
		// This replica has lost the leadership, even if it has regained it in a later term.
		g.proposer.endEpoch(0, ErrNotLeader)
		w.term = 0
	}
	if leads && w.term == 0 {
		w.term = term
		g.counts.elected.Add(1)
	}
	_, leader := r.LeaderWithID()
	w.measureGap(membership.NodeOf(string(leader)))
	epoch := g.announce(term, membership.NodeOf(string(leader)))
	needsEpoch := leads && epoch == 0
	// A fenced replica has a wrong view of its log, and waits for its Raft instance to be reopened.
	if needsEpoch && !w.preparing && !w.backingOff && !g.reopening.fenced.Load() {
		w.preparing = true
		w.wg.Go(func() { w.prepare(term) })
	}
}

// measureGap updates Group.LeaderGap when the leader changes.
func (w *leadershipWatch) measureGap(leader string) {
	if leader == w.leader {
		return
	}
	w.changedAt = time.Now()
	g := w.inst.group
	if w.leader != "" {
		w.lostAt = time.Now()
		if leader == "" && w.leader != g.node.Name() {
			w.lostAt = w.inst.raft.LastContact() // a follower notices the loss only after a heartbeat timeout
		}
	}
	if w.leader = leader; leader != "" && !w.lostAt.IsZero() {
		g.leading.gap.Store(int64(time.Since(w.lostAt)))
	}
}

// LeaderGap returns how long this replica had no contact with a leader before it learned of the current one. It is 0
// until the replica has lost a leader.
func (g *Group) LeaderGap() time.Duration { return time.Duration(g.leading.gap.Load()) }

// prepare waits for the preconditions of an epoch: all earlier commands have completed, a barrier of this term is
// applied, and a quorum's wall clocks are known. The wait for clocks is bounded. A witness hands over instead.
func (w *leadershipWatch) prepare(term uint64) {
	g, ctx := w.inst.group, w.inst.ctx
	g.node.peers.PollAll()
	if g.isDamaged() {
		g.handOver(ctx)
		w.ready <- prepared{term, errWitness}
		return
	}
	err := g.proposer.drain(ctx)
	if err == nil {
		err = w.inst.await(ctx, func() hraft.Future { return w.inst.raft.Barrier(0) })
	}
	if err == nil {
		g.awaitClocks(ctx)
	}
	w.ready <- prepared{term, err} // never blocks: only one preparation runs at a time
}

// begin starts an epoch if this replica still leads in the prepared term.
func (w *leadershipWatch) begin(p prepared) {
	w.preparing = false
	g, r := w.inst.group, w.inst.raft
	if p.err != nil || w.term != p.term || r.State() != hraft.Leader || r.CurrentTerm() != p.term {
		return // poll retries if this replica still leads
	}
	_, pos, _ := g.fsm.current()
	var n uint64
	if pos.term == p.term {
		n = pos.n // continue the numbering of an earlier epoch in this term
	}
	if epoch := g.clock.beginEpoch(p.term, n); epoch != 0 {
		g.logger.Debug("became leader", "term", p.term, "epoch", epoch)
	}
}

func (p *proposer) currentEpoch() uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.epoch
}

// notifyEpochEnded announces the end of an epoch and wakes watchLeadership.
func (g *Group) notifyEpochEnded() {
	l := g.Leadership()
	g.announce(l.Term, l.LeaderNode)
	tick.Wake(g.leading.epochChanged)
}

// Leadership returns this replica's current view of the leader.
func (g *Group) Leadership() Leadership { return g.status.currentLeadership() }

// announce updates the Leadership, wakes the watchers if it changed, and returns the current epoch. It reads the epoch
// under g.status.mu, so that an epoch is never announced after it has ended.
func (g *Group) announce(term uint64, leader string) (epoch uint64) {
	g.status.mu.Lock()
	defer g.status.mu.Unlock()
	epoch = g.proposer.currentEpoch()
	l := Leadership{Leader: epoch != 0, Term: term, Epoch: epoch, LeaderNode: leader}
	if g.clock.opening.Load() {
		// Until the timeline has the downtime, the leader would take expired messages for fresh ones.
		l.Leader = false
		l.Epoch = 0
	}
	g.status.setLeadershipLocked(l)
	return epoch
}

// Watch calls fn with the current Leadership and then after each change, in order, on its own goroutine. Changes may be
// coalesced, and fn may block. The stop function waits for a running fn and must not be called from it. Closing the
// group also stops the watch, after a final call without a leader.
func (g *Group) Watch(fn func(Leadership)) (stop func()) {
	w := &watcher{changed: make(chan struct{}, 1), stopped: make(chan struct{}), done: make(chan struct{})}
	g.status.addWatcher(w)
	tick.Wake(w.changed)
	go w.run(g, fn)
	return func() {
		g.status.removeWatcher(w)
		w.stop()
	}
}

type watcher struct {
	changed chan struct{}
	stopped chan struct{}
	once    sync.Once
	done    chan struct{}
}

func (w *watcher) run(g *Group, fn func(Leadership)) {
	defer close(w.done)
	var last Leadership
	first := true
	notify := func() {
		if l := g.Leadership(); first || l != last {
			first = false
			last = l
			fn(l)
		}
	}
	for {
		select {
		case <-w.changed:
			notify()
		case <-w.stopped:
			select {
			case <-w.changed: // deliver a change announced before the stop
				notify()
			default:
			}
			return
		}
	}
}

func (w *watcher) stop() {
	w.once.Do(func() { close(w.stopped) })
	<-w.done
}

// TransferLeadership moves leadership to a node, and returns when that is done or after a few election timeouts. Queued
// proposals fail with ErrNotLeader if the transfer succeeds, and continue if it fails. Concurrent transfers run one at
// a time.
func (g *Group) TransferLeadership(ctx context.Context, node string) error {
	select {
	case g.leading.transferring <- struct{}{}:
		defer func() { <-g.leading.transferring }()
	case <-ctx.Done():
		return fmt.Errorf("transfer leadership of group %d: %w: %w", g.id, ErrTimeout, ctx.Err())
	}
	inst := g.instance()
	if inst == nil || inst.raft.State() != hraft.Leader {
		return ErrNotLeader
	}
	members := g.Members()
	i := slices.IndexFunc(members, func(m Member) bool { return m.Node == node && m.Voter && !m.Self })
	if i < 0 {
		return fmt.Errorf("transfer leadership of group %d to %q: %w", g.id, node, ErrNotMember)
	}
	// Raft refuses commands during a transfer, so pause the proposer. Raft waits for at most two election timeouts, but
	// a hung disk can make that longer.
	ctx, cancel := context.WithTimeout(ctx, 4*g.cfg.HeartbeatTimeout+g.DiskAllowance())
	defer cancel()
	g.proposer.pause()
	defer g.proposer.resume()
	if err := g.proposer.drain(ctx); err != nil {
		return fmt.Errorf("transfer leadership of group %d: %w: %w", g.id, ErrTimeout, err)
	}
	replica := members[i].Replica
	transfer := func() error { return inst.transfer(ctx, replica) }
	if err := inst.trans.HandOver(hraft.ServerID(replica), inst.raft.CurrentTerm(), transfer); err != nil {
		return fmt.Errorf("transfer leadership of group %d to %q: %w", g.id, node, err)
	}
	// Raft has left its leader loop. Fail the queued proposals before the proposer resumes.
	g.proposer.endEpoch(0, ErrNotLeader)
	return nil
}

// transferRetryInterval is how often a leadership transfer checks whether Raft has finished with the one before.
const transferRetryInterval = 10 * time.Millisecond

// transfer asks Raft to move leadership to a replica. Raft reports that a transfer has failed before it accepts the
// next one, so transfer retries until it does or ctx ends.
func (inst *instance) transfer(ctx context.Context, replica string) error {
	for {
		err := inst.await(ctx, func() hraft.Future {
			return inst.raft.LeadershipTransferToServer(hraft.ServerID(replica), hraft.ServerAddress(replica))
		})
		if !errors.Is(err, hraft.ErrLeadershipTransferInProgress) {
			return err
		}
		if !tick.Sleep(ctx, transferRetryInterval) {
			return fmt.Errorf("%w: %w", ErrTimeout, ctx.Err())
		}
	}
}

// handOver transfers leadership before a shutdown, which saves the followers an election timeout.
func (g *Group) handOver(ctx context.Context) {
	inst := g.instance()
	if inst == nil || inst.raft.State() != hraft.Leader || ctx.Err() != nil {
		return
	}
	// Prefer followers that respond, then those that are not drained, then few stalls, and then the longest log, which
	// holds every committed entry. Reports lag slightly, but Raft updates the target before it hands over.
	eligible := slices.DeleteFunc(g.Reports(), func(r Report) bool { return !r.canTakeOver() })
	slices.SortStableFunc(eligible, func(a, b Report) int { return cmp.Compare(b.LastIndex, a.LastIndex) })
	roster := g.node.roster.current()
	stalls, voters := g.stallReports(), membership.Names(roster)
	slices.SortStableFunc(eligible, func(a, b Report) int {
		return cmp.Compare(stalls.Score(a.Node, voters, membership.Suspected), stalls.Score(b.Node, voters, membership.Suspected))
	})
	var preferred, drained, silent []Report
	for _, r := range eligible {
		switch {
		case !inst.trans.Responds(r.Replica):
			// A failed node counts as live for longer than it takes to replace it as the leader. Trying it costs a timeout.
			silent = append(silent, r)
		case !g.shouldLead(r.Node):
			drained = append(drained, r)
		default:
			preferred = append(preferred, r)
		}
	}
	for _, r := range slices.Concat(preferred, drained, silent) {
		if g.TransferLeadership(ctx, r.Node) == nil {
			return
		}
	}
}
