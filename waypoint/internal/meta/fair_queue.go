package meta

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
)

// fairQueue serves the users' requests round-robin on the leader's goroutine, so that a flood of requests delays only the user
// who sent them (G15). For example, if user A has 10,000 requests queued when user B sends one, B waits for at most one of A's
// requests. Lease renewals bypass the queue.
type fairQueue struct {
	ready    queue.Fair[string, parked] // by user
	deferred []parked                   // requests that wait until no Raft command is in flight

	// betweenCommands is true while run is serving requests and no Raft command is in flight. Only then is quotaLedger certain to
	// be exact: while a command is in flight, the ledger may count an operation twice, as reserved and as applied. A request that
	// seems to exceed a quota therefore waits in deferred, and is checked again.
	betweenCommands bool
}

// maxServeTime bounds how long run keeps starting requests before the loop handles leases and commands again.
const maxServeTime = 10 * time.Millisecond

// add queues fn under the request's user. fn is skipped if the request is already complete when its turn comes.
func (t *fairQueue) add(q *request, fn func()) {
	t.ready.Push(q.user, parked{q, fn})
}

// afterCommand is like add, but first waits for the end of the command that is in flight or about to be proposed.
func (t *fairQueue) afterCommand(q *request, fn func()) {
	t.deferred = append(t.deferred, parked{q, fn})
}

// run serves queued requests for up to maxServeTime. proposing says whether a command is in flight.
func (t *fairQueue) run(proposing bool) {
	if !proposing {
		// Quota usage is exact while no command is in flight, so the deferred requests can now be decided.
		for _, p := range t.deferred {
			t.add(p.q, p.retry)
		}
		t.deferred = nil
	}
	t.betweenCommands = !proposing
	for start := time.Now(); t.hasPending() && time.Since(start) < maxServeTime; {
		if p := t.ready.Pop(); !p.q.answered {
			p.retry()
		}
	}
	t.betweenCommands = false
}

func (t *fairQueue) hasPending() bool { return !t.ready.IsEmpty() }

// dropFinished discards the deferred requests that have timed out, which would pile up while a slow command is in flight.
func (t *fairQueue) dropFinished() {
	t.deferred = slices.DeleteFunc(t.deferred, func(p parked) bool { return p.q.answered })
}
