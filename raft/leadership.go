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

// leaderSignals connects the watchLeadership goroutine and the callers of TransferLeadership with the rest of a Group. The
// signals outlive each Raft instance, and need no lock.
type leaderSignals struct {
	epochChanged chan struct{} // capacity 1; wakes watchLeadership when an epoch has ended or can be announced
	transferring chan struct{} // capacity 1; full during a leadership transfer
	gap          atomic.Int64  // nanoseconds, written by watchLeadership; see Group.LeaderGap
}

// watchLeadership keeps the group's Leadership in sync with the Raft instance, and starts and ends epochs. An epoch is a period
// in which this replica accepts proposals (see Leadership.Epoch).
//
// hashicorp/raft's LeaderCh can drop transitions, so every wake-up rereads the whole state, and compares terms: a replica that
// led in term 5 and leads in term 7 has lost the leadership in between. A new leader is announced to Group.Watch only after it
// has applied a barrier (an empty entry) of its own term. By then the leader has applied all earlier commits, and knows the
// number of the next command.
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
	backingOff bool // prepare has failed, so poll does not retry until the timer in watchLeadership fires
	ready      chan prepared
	wg         sync.WaitGroup

	leader    string    // the leader's node at the previous poll, or ""
	changedAt time.Time // when leadershipWatch.leader last changed
	lostAt    time.Time // the last contact with the previous leader; zero if there was none

	// timerEnds is the latest time at which Raft's election timer will fire after its last restart by updateElectionTimeout. That
	// method skips a restart that would postpone this time, because the timer might otherwise never fire.
	timerEnds time.Time
}

type prepared struct {
	term uint64
	err  error
}

// poll updates the announced Leadership from Raft's state, and prepares an epoch if this replica leads but has no epoch.
func (w *leadershipWatch) poll() {
	g, r := w.inst.group, w.inst.raft
	term := r.CurrentTerm()
	leads := r.State() == hraft.Leader
	if r.CurrentTerm() != term {
		leads = false // the term changed between the two reads; the next poll decides
	}
	if w.term != 0 && (!leads || w.term != term) {
		// This replica has lost the leadership of w.term. The epoch ends even if the replica leads again in a later term.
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
	// Start no epoch on an instance that is about to be closed and reopened, because its view of the log may be wrong.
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
			// A follower notices the loss only after a heartbeat timeout, so measure from the last contact.
			w.lostAt = w.inst.raft.LastContact()
		}
	}
	if w.leader = leader; leader != "" && !w.lostAt.IsZero() {
		g.leading.gap.Store(int64(time.Since(w.lostAt)))
	}
}

// LeaderGap returns how long this replica had no contact with any leader before it learned of the current leader. The result is 0
// until the replica has lost a leader.
func (g *Group) LeaderGap() time.Duration { return time.Duration(g.leading.gap.Load()) }

// prepare waits for the preconditions of an epoch: all earlier commands have completed, a barrier of this term is applied, and a
// quorum's wall clocks are known. The wait for the clocks is limited to a heartbeat timeout. A witness (a damaged replica that
// still votes; see damage.go) cannot serve, so it hands over the leadership instead.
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
		// Commands are numbered within a term. This term has already had an epoch, which a failed command may have ended, so
		// continue after the last applied command.
		n = pos.n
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

// announce updates the Leadership, wakes the watchers if the Leadership changed, and returns the current epoch. The epoch is read
// under g.status.mu, so that an epoch that has ended is never announced.
func (g *Group) announce(term uint64, leader string) (epoch uint64) {
	g.status.mu.Lock()
	defer g.status.mu.Unlock()
	epoch = g.proposer.currentEpoch()
	l := Leadership{Leader: epoch != 0, Term: term, Epoch: epoch, LeaderNode: leader}
	if g.clock.opening.Load() {
		// The group may have been down, and its clock does not yet include that downtime. Announce that this replica does not
		// lead until the clock has recorded the downtime. Otherwise the application would start to serve, and would deliver
		// messages that have expired during the downtime.
		l.Leader = false
		l.Epoch = 0
	}
	g.status.setLeadershipLocked(l)
	return epoch
}

// Watch calls fn with the current Leadership and then after each change, in order, on a dedicated goroutine. Changes may be
// coalesced, and fn may block. The stop function waits for a running fn, so fn must not call stop. Closing the group also stops
// the watch, after a final call that reports no leader.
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

// TransferLeadership moves the leadership to node, and returns when the transfer is done or after a few election timeouts. Queued
// proposals fail with ErrNotLeader if the transfer succeeds, and continue if it fails. Concurrent transfers are serialized.
//
// The error is ErrNotLeader if this replica does not lead, and wraps ErrNotMember if node is not another voter.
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
	// Raft refuses commands during a transfer, so pause the proposer. Raft aborts a transfer after two election timeouts, but a
	// hung disk can delay that, so the transfer needs its own timeout.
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
	// The transfer has succeeded. Fail the queued proposals now, so that the deferred resume does not submit them to Raft.
	g.proposer.endEpoch(0, ErrNotLeader)
	return nil
}

// transferRetryInterval is how often a leadership transfer is retried while Raft is still busy with the previous transfer.
const transferRetryInterval = 10 * time.Millisecond

// transfer asks Raft to move the leadership to replica. Raft reports a failed transfer before it is ready for the next, so
// transfer retries on ErrLeadershipTransferInProgress until ctx ends.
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

// handOver transfers the leadership to the best follower, if this replica leads. Before a shutdown, for example, that saves the
// followers an election timeout.
func (g *Group) handOver(ctx context.Context) {
	inst := g.instance()
	if inst == nil || inst.raft.State() != hraft.Leader || ctx.Err() != nil {
		return
	}
	// Rank the followers. In order of importance, the best follower responds to RPCs, is not drained (Group.shouldLead), has few
	// reports of stalled work against it, and has the longest log. The reported log lengths may be outdated, which is harmless
	// because Raft brings the target up to date first.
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
			// The node does not respond to RPCs, so try it last: a failed attempt costs a timeout. The node may be the failed
			// leader that this replica has just replaced, whose last status is still recent enough to count as live.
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
