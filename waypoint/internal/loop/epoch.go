package loop

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/posthouse/posthouse/raft"
)

// Epoch is one uninterrupted period of leadership. An epoch ends when the replica loses the leadership. It also ends when a
// proposal fails, because the leader then no longer knows what was applied, and must rebuild its State like a new leader.
//
// Term, Started, Context, Post, PostOr and NotLeader are safe for concurrent use. All other methods must be called on the loop's
// goroutine.
type Epoch struct {
	loop    *Loop
	term    uint64
	id      uint64 // Raft's number for this period of leadership (raft.Leadership.Epoch)
	started time.Time
	ctx     context.Context
	cancel  context.CancelFunc
	wg      sync.WaitGroup

	now   time.Time
	ended bool

	// The proposal in flight.
	data    []byte
	applied func(result any) // nil if no proposal is in flight
	retryAt time.Time        // when to retry the proposal; zero unless Raft was overloaded
}

// Term returns the Raft term. Several epochs may share one term.
func (e *Epoch) Term() uint64 { return e.term }

// Started returns the local time at which the epoch began.
func (e *Epoch) Started() time.Time { return e.started }

// Context returns a context that is canceled when the epoch ends.
func (e *Epoch) Context() context.Context { return e.ctx }

// Now returns the cached local time, which the loop updates before running the posted functions and before calling State.Step.
func (e *Epoch) Now() time.Time { return e.now }

// NotLeader returns the *rpc.NotLeaderError for a request that was interrupted by the end of the epoch.
func (e *Epoch) NotLeader() error { return e.loop.notLeaderError() }

// Post runs f on the loop's goroutine, unless the epoch has ended by then. It never blocks.
func (e *Epoch) Post(f func()) {
	e.loop.inbox.put(func() {
		if !e.ended {
			f()
		}
	})
}

// PostOr is like Post, but calls ended instead of f if the epoch is over by then. If the loop is already closed, ended runs on
// the caller's goroutine.
func (e *Epoch) PostOr(f, ended func()) {
	queued := e.loop.inbox.put(func() {
		if e.ended {
			ended()
			return
		}
		f()
	})
	if !queued {
		ended()
	}
}

// Go runs f on a new goroutine. The loop waits for f when the epoch ends, so f must return soon after Context is
// canceled and must not wait for the loop.
func (e *Epoch) Go(f func()) { e.wg.Go(f) }

// End ends the epoch. The next epoch begins when Raft reports a new Leadership.Epoch.
func (e *Epoch) End(reason string) {
	if !e.ended {
		e.loop.endEpoch(reason)
	}
}

// Restart ends the epoch and begins another if the replica is still the leader. No proposal may be in flight.
func (e *Epoch) Restart(reason string) {
	if !e.ended {
		e.loop.endEpoch(reason)
		// followLeadership begins an epoch only for a Raft epoch number above lastID. Lower lastID, so that the unchanged number
		// qualifies again.
		e.loop.lastID--
		e.loop.inbox.put(e.loop.followLeadership)
	}
}

// Proposing reports whether a proposal is in flight.
func (e *Epoch) Proposing() bool { return e.applied != nil }

// Propose replicates a command. Once the command is applied, the callback gets the state machine's result, on the loop's
// goroutine. Propose retries while Raft is overloaded. Any other error ends the epoch, and the callback is never called. Propose
// takes ownership of data, and panics if a proposal is already in flight.
func (e *Epoch) Propose(data []byte, applied func(result any)) {
	if e.Proposing() {
		panic("loop: a proposal is already in flight")
	}
	e.data = data
	e.applied = applied
	e.loop.proposal.Start()
	e.submit()
}

// retryDelay is how long a proposal waits after raft.ErrOverloaded.
const retryDelay = 5 * time.Millisecond

func (e *Epoch) submit() {
	e.retryAt = time.Time{}
	e.loop.cfg.Raft.Propose(e.id, e.data, func(result any, err error) {
		e.Post(func() { e.proposalDone(result, err) })
	})
}

func (e *Epoch) proposalDone(result any, err error) {
	switch {
	case errors.Is(err, raft.ErrOverloaded):
		// The same command can safely be retried: Raft has appended nothing to the log, so the state from which the command was
		// built has not changed.
		e.retryAt = e.now.Add(retryDelay)
	case err != nil:
		// The command may or may not be committed, so the state in memory can no longer be trusted.
		e.End("proposal failed: " + err.Error())
	default:
		// Clear the proposal before calling the callback, because the callback may propose again.
		applied := e.applied
		e.data = nil
		e.applied = nil
		e.loop.proposal.Stop()
		applied(result)
	}
}

// retryProposal submits the proposal again if Raft was overloaded and the retry is due. If the retry is not due yet, it returns
// the remaining time, and otherwise the constant forever.
func (e *Epoch) retryProposal() time.Duration {
	switch {
	case e.retryAt.IsZero():
		// No proposal waits for a retry.
	case e.now.Before(e.retryAt):
		return e.retryAt.Sub(e.now)
	default:
		e.submit()
	}
	return forever
}
