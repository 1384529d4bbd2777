package meta

import "time"

// following is the leader's look at the limits of all subscriptions after the policy has changed, and when it begins: what the policy gives
// for what was asked for, and what is in force. That is all there is to know, so a new leader finishes what another had begun. What is made or
// changed meanwhile is looked at when it takes its next step (advance).
type policySweep struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle

	pending []uint64 // not looked at yet
	changed int
}

const (
	// sweepBatch bounds what is looked at in one go, so that leases and requests wait for a moment at most.
	sweepBatch = 1000
	// maxSweepBacklog bounds how many operations wait on account of the policy: an attach waits behind them.
	maxSweepBacklog = 500
)

// followPolicy begins to look.
func (ps *policySweep) restart() { ps.pending = ps.machine.ids() }

// lookBehind goes on with it. It says when it wants to be called again at the latest, if nothing happens before.
func (ps *policySweep) step(now time.Time) (next time.Time) {
	if len(ps.pending) == 0 {
		return time.Time{}
	}
	n := 0
	for ; n < min(sweepBatch, len(ps.pending)) && ps.proposer.backlog() < maxSweepBacklog; n++ {
		if s := ps.machine.sub(ps.pending[n]); s != nil && s.State == Active && ps.quotas.allowedLimits(s) != s.Limits {
			ps.changed++
			ps.lifecycle.advance(s.ID)
		}
	}
	ps.pending = ps.pending[n:]
	switch {
	case ps.proposer.backlog() >= maxSweepBacklog:
		return time.Time{} // when the command is applied that is on its way
	case len(ps.pending) > 0:
		return now
	}
	if ps.changed > 0 {
		ps.log.Info("limits of subscriptions follow the policy", "changed", ps.changed)
	}
	ps.pending, ps.changed = nil, 0
	return time.Time{}
}
