package meta

import (
	"time"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

// following is the leader's look at the limits of all subscriptions after the policy has changed, and when it begins: what the policy gives
// for what was asked for, and what is in force. That is all there is to know, so a new leader finishes what another had begun. What is made or
// changed meanwhile is looked at when it takes its next step (advance).
type following struct {
	behind  []uint64 // not looked at yet
	changed int
}

const (
	// followAtOnce bounds what is looked at in one go, so that leases and requests wait for a moment at most.
	followAtOnce = 1000
	// followQueue bounds how many operations wait on account of the policy: an attach waits behind them.
	followQueue = 500
)

// followPolicy begins to look.
func (r *reign) followPolicy() { r.behind = r.m.ids() }

// lookBehind goes on with it. It says when it wants to be called again at the latest, if nothing happens before.
func (r *reign) lookBehind(now time.Time) (next time.Time) {
	if len(r.behind) == 0 {
		return time.Time{}
	}
	n := 0
	for ; n < min(followAtOnce, len(r.behind)) && len(r.queue) < followQueue; n++ {
		if s := r.m.sub(r.behind[n]); s != nil && s.State == Active && r.allowed(s) != s.Limits {
			r.changed++
			r.advance(s.ID)
		}
	}
	r.behind = r.behind[n:]
	switch {
	case len(r.queue) >= followQueue:
		return time.Time{} // when the command is applied that is on its way
	case len(r.behind) > 0:
		return now
	}
	if r.changed > 0 {
		r.log.Info("limits of subscriptions follow the policy", "changed", r.changed)
	}
	r.behind, r.changed = nil, 0
	return time.Time{}
}

// allowed is what the policy gives a subscription for what was asked for, beside what its user has else.
func (r *reign) allowed(s *Subscription) rpc.Limits {
	policy, _ := r.m.Policy()
	limits, _ := resolveFor(policy, s.Address, s.requested(), s.policyQueue())
	return r.cutTo(s, limits)
}
