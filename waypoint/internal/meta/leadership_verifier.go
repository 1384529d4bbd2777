package meta

import (
	"time"

	"github.com/posthouse/posthouse/storage/tick"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
)

// leadershipVerifier confirms with a quorum that this node is still the leader. At most one check is in flight, and the callers
// that arrive meanwhile share the next check.
type leadershipVerifier struct {
	loop  *loop.Epoch
	group Group

	waiting  []func() // callbacks that wait for the next check
	inFlight bool
}

// verifyRetryDelay is the pause after a failed check.
const verifyRetryDelay = 50 * time.Millisecond

// whenVerified calls fn once a check that started after this call has succeeded. The state that fn reads therefore includes
// everything that was committed before this call.
func (v *leadershipVerifier) whenVerified(fn func()) {
	v.waiting = append(v.waiting, fn)
	v.start()
}

func (v *leadershipVerifier) start() {
	if v.inFlight || len(v.waiting) == 0 {
		return
	}
	batch := v.waiting
	v.waiting = nil
	v.inFlight = true
	v.loop.Go(func() {
		ctx := v.loop.Context()
		err := v.group.VerifyLeader(ctx)
		if err != nil {
			// Either the quorum is unreachable, or the leadership is about to end. Pause before the next check, unless the
			// leadership ends first.
			if !tick.Sleep(ctx, verifyRetryDelay) {
				return
			}
		}
		v.loop.Post(func() { v.finished(batch, err) })
	})
}

func (v *leadershipVerifier) finished(batch []func(), err error) {
	v.inFlight = false
	if err != nil {
		// The callers in batch wait for the next check, ahead of the callers that arrived meanwhile.
		v.waiting = append(batch, v.waiting...)
	} else {
		for _, fn := range batch {
			fn()
		}
	}
	v.start()
}
