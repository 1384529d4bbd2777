package meta

import (
	"slices"
	"time"

	"github.com/posthouse/posthouse/router/common/queue"
)

// fairQueue lets the users take turns on the leader's goroutine, one request at a time (G15). A flood of requests
// therefore delays only its own user. Leases do not wait here.
type fairQueue struct {
	ready    queue.Fair[string, parked] // by user
	deferred []parked                   // see afterCommand

	// betweenCommands is set during a turn if every command that was proposed has had its outcomes handled.
	betweenCommands bool
}

// maxServeTime is the time after which the loop starts no further turn before it has attended to leases and commands.
const maxServeTime = 10 * time.Millisecond

// add calls fn in a turn of the request's user, unless the request is complete by then.
func (t *fairQueue) add(q *request, fn func()) {
	t.ready.Push(q.user, parked{q, fn})
}

// afterCommand is like add, but first waits for the end of the command that is in flight or about to be proposed.
func (t *fairQueue) afterCommand(q *request, fn func()) {
	t.deferred = append(t.deferred, parked{q, fn})
}

// run takes turns for up to maxServeTime. proposing says whether a command is in flight.
func (t *fairQueue) run(proposing bool) {
	if !proposing {
		// No command is in flight, so the quota ledger is exact and the deferred requests can be decided.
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

// dropFinished forgets the deferred requests that have timed out, because a command may stay in flight for long.
func (t *fairQueue) dropFinished() {
	t.deferred = slices.DeleteFunc(t.deferred, func(p parked) bool { return p.q.answered })
}
