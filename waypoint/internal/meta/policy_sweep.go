package meta

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

// policySweep brings the limits of all subscriptions in line with the policy. It runs after a policy change and when a
// leader starts. It only compares the allowed limits with those in force, so its progress need not be stored.
// Subscriptions that are created or changed during a sweep are checked by lifecycle.advance.
type policySweep struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle

	pending []uint64 // subscriptions not checked yet
	changed int
}

const (
	// sweepBatch bounds the subscriptions checked in one step, so that leases and requests are not delayed.
	sweepBatch = 1000
	// maxSweepBacklog is the proposer's backlog at which the sweep pauses, because attaches queue behind its
	// operations.
	maxSweepBacklog = 500
)

// restart starts a sweep from the beginning.
func (ps *policySweep) restart() { ps.pending = ps.machine.ids() }

// step checks the next batch. It returns when it must be called again, or zero if it can wait for the loop's next
// iteration.
func (ps *policySweep) step(now time.Time) (next time.Time) {
	if len(ps.pending) == 0 {
		return time.Time{}
	}
	n := 0
	for ; n < min(sweepBatch, len(ps.pending)) && ps.proposer.backlog() < maxSweepBacklog; n++ {
		if s := ps.machine.sub(ps.pending[n]); s != nil && s.State == Active && ps.quotas.allowedLimits(s) != s.Limits {
			// advance commits the allowed limits, and then sends them to the shard.
			ps.changed++
			ps.warnOfLostReject(s)
			ps.lifecycle.advance(s.ID)
		}
	}
	ps.pending = ps.pending[n:]
	switch {
	case ps.proposer.backlog() >= maxSweepBacklog:
		return time.Time{} // the command in flight wakes the loop
	case len(ps.pending) > 0:
		return now
	}
	if ps.changed > 0 {
		ps.log.Info("adjusted subscription limits to the policy", "changed", ps.changed)
	}
	ps.pending = nil
	ps.changed = 0
	return time.Time{}
}

// warnOfLostReject logs that the policy is about to take the overflow mode reject from s, if it is.
func (ps *policySweep) warnOfLostReject(s *Subscription) {
	allowed := ps.quotas.allowedLimits(s).Overflow
	if s.Limits.Overflow == model.OverflowReject && allowed != model.OverflowReject {
		ps.log.Warn("under the new policy a subscription drops messages when it is full, instead of rejecting publishes",
			"subscription", s.Name(), "address", s.Address, "overflow", allowed)
	}
}
