package meta

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// policySweep brings the limits of all subscriptions in line with the policy, after a policy change or a finished upgrade, and when
// a leader starts. A sweep only compares the allowed limits with the limits in force, so a new leader can start over and no progress
// is stored. A sweep need not cover the subscriptions that are created or changed while it runs, because lifecycle.advance checks
// those.
type policySweep struct {
	*env
	quotas    *quotaLedger
	lifecycle *lifecycle

	pending []uint64 // subscriptions not checked yet
	changed int
	// hadBuiltinSizes is model.Policy.HasBuiltinSizes at the start of the latest sweep.
	hadBuiltinSizes bool
}

const (
	// sweepBatch bounds the subscriptions checked in one iteration of the leader's loop, so that leases and requests are not
	// delayed.
	sweepBatch = 1000
	// maxSweepBacklog is the number of operations waiting to be proposed to Raft at which the sweep pauses. Without the pause,
	// clients' attaches would queue behind the sweep's operations.
	maxSweepBacklog = 500
)

// restart starts a sweep from the beginning.
func (ps *policySweep) restart() {
	policy, _ := ps.machine.Policy()
	ps.hadBuiltinSizes = policy.HasBuiltinSizes()
	ps.pending = ps.machine.ids()
}

// followFeatureLevel starts a sweep when a finished upgrade has removed the built-in size limits.
func (ps *policySweep) followFeatureLevel() {
	if !ps.hadBuiltinSizes || ps.cfg.FeatureLevel() < storage.SafeDefaultsLevel {
		return
	}
	// The Machine learns of the level from the next command, and an idle cluster has none. So commit an operation that changes
	// nothing, because it names no subscription.
	ps.hadBuiltinSizes = false
	ps.proposer.add(&pb.MetaRenew{}, func(outcome) { ps.restart() })
}

// step checks the next batch, and returns the time at which step must run again. Zero means that the loop need not wake for the
// sweep.
func (ps *policySweep) step(now time.Time) (next time.Time) {
	if len(ps.pending) == 0 {
		return time.Time{}
	}
	n := 0
	for ; n < min(sweepBatch, len(ps.pending)) && ps.proposer.backlog() < maxSweepBacklog; n++ {
		if s := ps.machine.sub(ps.pending[n]); s != nil && s.State == Active && ps.quotas.allowedLimits(s) != s.Limits {
			// advance commits the allowed limits and sends them to the shard.
			ps.changed++
			ps.warnOfLostReject(s)
			ps.lifecycle.advance(s.ID)
		}
	}
	ps.pending = ps.pending[n:]
	switch {
	case ps.proposer.backlog() >= maxSweepBacklog:
		return time.Time{} // Paused. The loop wakes anyway when the command in flight is applied.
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

// warnOfLostReject logs a warning if s has the overflow mode reject, and the policy is about to replace that with a mode that
// drops messages.
func (ps *policySweep) warnOfLostReject(s *Subscription) {
	allowed := ps.quotas.allowedLimits(s).Enforced().Overflow
	if s.Limits.Overflow == model.OverflowReject && allowed != model.OverflowReject {
		ps.log.Warn("under the new policy a subscription drops messages when it is full, instead of rejecting publishes",
			"subscription", s.Name(), "address", s.Address, "overflow", allowed)
	}
}
