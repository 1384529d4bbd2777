// Package loop runs the single-threaded event loop of a Raft group's leader. The shard leader and the meta leader both use this
// package.
//
// A Loop exists on every replica, and sleeps until the replica becomes the leader. The Loop then starts an Epoch (one
// uninterrupted period of leadership), and calls Config.Begin for a State, which holds everything that the leader keeps in
// memory. The State is built from the applied state machine and is discarded when the epoch ends, so a leader never builds on a
// decision that may not have been committed.
//
// Each iteration runs the functions that other goroutines have posted, in order, and then calls State.Step. At most one proposal
// is in flight. The state machine therefore cannot change between the time when Step builds a proposal and the time when that
// proposal is applied. Work that arrives while a proposal is in flight is batched: if 50 requests arrive, Step can put all 50
// into the next proposal.
package loop

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Proposer is the part of raft.Group that a Loop uses.
type Proposer interface {
	Propose(epoch uint64, data []byte, done func(result any, err error))
}

// State is a leader's in-memory state for one epoch. The methods run on the loop's goroutine.
type State interface {
	// Step does the work that is due and returns how long the loop may sleep if nothing is posted. If the result is not
	// positive, the next iteration starts at once.
	Step() (sleep time.Duration)
	// End releases the state and fails the requests that still wait. It is called once, after the epoch's context is
	// canceled and before the loop waits for the goroutines started with Epoch.Go.
	End(reason string)
}

// The routine reasons for State.End.
const (
	reasonClosing   = "closing"
	reasonNotLeader = "not the leader"
)

// EndLevel returns the level at which to log that an epoch has ended for the given reason. A routine end gets only the debug
// level, because the node already logs the new leaders of all groups in one line.
func EndLevel(reason string) slog.Level {
	if reason == reasonClosing || reason == reasonNotLeader || strings.Contains(reason, raft.ErrNotLeader.Error()) {
		return slog.LevelDebug
	}
	return slog.LevelInfo
}

// Config configures a Loop.
type Config struct {
	Raft Proposer
	// Begin builds the State of a new epoch, on the loop's goroutine. Begin may propose, but must not end the epoch.
	Begin func(*Epoch) State
	// TestHook, if set, is called with "loop" before each iteration. Tests block in the hook to pause the loop.
	TestHook func(step string)
}

// Loop is the event loop of one replica. Its methods are safe for concurrent use.
type Loop struct {
	cfg       Config
	inbox     *inbox
	stopped   chan struct{} // closed when the goroutine has exited
	closeOnce sync.Once

	iteration, proposal Stopwatch // These stopwatches measure the current iteration and the proposal in flight, for Busy.

	mu struct {
		sync.Mutex
		leadership raft.Leadership // the argument of the latest call of Lead
		posted     bool            // a call of followLeadership is waiting in the inbox
	}

	// The loop's goroutine owns the fields below.
	epoch   *Epoch // nil while this replica is not the leader
	state   State
	lastID  uint64 // Raft's number (Leadership.Epoch) of the latest epoch that has begun
	closing bool
}

// New starts a loop, which sleeps until Lead reports that the replica is the leader. Close stops it.
func New(cfg Config) *Loop {
	l := &Loop{cfg: cfg, inbox: newInbox(), stopped: make(chan struct{})}
	go l.run()
	return l
}

// Lead reports a change of leadership, and never blocks. Register Lead as the callback of raft.Group.Watch.
func (l *Loop) Lead(leadership raft.Leadership) {
	l.mu.Lock()
	l.mu.leadership = leadership
	posted := l.mu.posted
	l.mu.posted = true
	l.mu.Unlock()
	// followLeadership reads the latest report, so one queued call serves any number of reports.
	if !posted {
		l.inbox.put(l.followLeadership)
	}
}

// Do runs f with the current State on the loop's goroutine. If the replica is not the leader by then, or the loop is closed, Do
// calls notLeader instead, with an *rpc.NotLeaderError. Exactly one of f and notLeader is called. Do never blocks.
func (l *Loop) Do(f func(State), notLeader func(error)) {
	queued := l.inbox.put(func() {
		if l.epoch == nil {
			notLeader(l.notLeaderError())
			return
		}
		f(l.state)
	})
	if !queued {
		notLeader(&rpc.NotLeaderError{})
	}
}

// Busy returns how long the current iteration or the proposal in flight has been running, whichever is longer. It never blocks.
func (l *Loop) Busy() time.Duration { return max(l.iteration.Elapsed(), l.proposal.Elapsed()) }

// Close ends the current epoch, if any, and waits for the goroutine to exit. It may be called more than once.
func (l *Loop) Close() {
	l.closeOnce.Do(func() { l.inbox.put(func() { l.closing = true }) })
	<-l.stopped
}

// forever is how long the loop sleeps while the replica is not the leader.
const forever = time.Duration(1<<63 - 1)

func (l *Loop) run() {
	defer close(l.stopped)
	timer := time.NewTimer(forever)
	defer timer.Stop()
	var posted []func()
	for {
		l.iteration.Start()
		if l.cfg.TestHook != nil {
			l.cfg.TestHook("loop")
		}
		posted = l.inbox.take(posted)
		if l.epoch != nil {
			l.epoch.now = time.Now()
		}
		for _, f := range posted {
			f()
		}
		if l.closing {
			l.shutDown()
			return
		}
		sleep := l.step()
		if sleep <= 0 {
			// Step has more work, so do not sleep. Newly posted functions still run before the next Step.
			continue
		}
		l.iteration.Stop()
		timer.Reset(sleep)
		select {
		case <-l.inbox.ready:
		case <-timer.C:
		}
	}
}

func (l *Loop) step() (sleep time.Duration) {
	e := l.epoch
	if e == nil {
		return forever
	}
	e.now = time.Now()
	untilRetry := e.retryProposal()
	return min(l.state.Step(), untilRetry)
}

func (l *Loop) shutDown() {
	l.endEpoch(reasonClosing)
	for _, f := range l.inbox.close() {
		f() // The epoch has ended, so each queued function either fails its request or does nothing.
	}
	l.iteration.Stop()
}

// followLeadership ends or begins an epoch according to the latest raft.Leadership that was passed to Lead.
func (l *Loop) followLeadership() {
	l.mu.Lock()
	leadership := l.mu.leadership
	l.mu.posted = false
	l.mu.Unlock()
	if l.closing {
		// The loop is closing, so do not begin an epoch. shutDown can reach this point, because it runs the functions that are
		// still queued.
		return
	}
	// End the epoch if the replica no longer leads. A changed epoch number also ends it, because the leadership may have been
	// lost and regained since the previous call.
	if l.epoch != nil && (!leadership.Leader || leadership.Epoch != l.epoch.id) {
		l.endEpoch(reasonNotLeader)
	}
	// Begin an epoch only if Raft's epoch number is new. When a failed proposal ends an epoch, l.mu.leadership may still say that
	// this replica leads, under the number of the ended epoch. Raft no longer accepts that number, so the loop must wait for the
	// next call of Lead. Epoch.Restart bypasses this check by lowering lastID.
	if l.epoch == nil && leadership.Leader && leadership.Epoch > l.lastID {
		l.lastID = leadership.Epoch
		now := time.Now()
		l.epoch = &Epoch{loop: l, term: leadership.Term, id: leadership.Epoch, started: now, now: now}
		l.epoch.ctx, l.epoch.cancel = context.WithCancel(context.Background())
		l.state = l.cfg.Begin(l.epoch)
	}
}

func (l *Loop) endEpoch(reason string) {
	e, state := l.epoch, l.state
	if e == nil {
		return
	}
	// From here on, requests fail with NotLeaderError and functions posted to e are dropped.
	l.epoch = nil
	l.state = nil
	l.proposal.Stop()
	e.ended = true
	e.cancel()
	state.End(reason)
	e.wg.Wait()
}

// notLeaderError returns an *rpc.NotLeaderError, which names the leader if another node is known to lead.
func (l *Loop) notLeaderError() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.leadership.Leader {
		return &rpc.NotLeaderError{} // This replica leads but is between two epochs, so there is no other leader to name.
	}
	return &rpc.NotLeaderError{Leader: l.mu.leadership.LeaderNode}
}
