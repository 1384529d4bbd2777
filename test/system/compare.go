package system

import (
	"context"
	"slices"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// No fault may make replicas differ, or seem to (G18). The simulated nodes compare them every few seconds.

// watchCluster checks the verdicts until the faults end. Each lasts until the next round. It also records elections.
func (a actor) watchCluster() {
	var terms []uint64
	for sleep(a.calm, 2*time.Second) {
		view, isEqual := a.checkReplicas()
		if !isEqual {
			return
		}
		previous := terms
		terms = mapped(view.Groups, func(g admin.Group) uint64 { return g.Term })
		h := a.history
		h.record(func() {
			if len(terms) > 0 && slices.Equal(terms, previous) {
				h.stableLeaders[len(h.stableLeaders)-1].ended = h.now()
			} else {
				h.stableLeaders = append(h.stableLeaders, period{h.now(), h.now()})
			}
		})
	}
}

// compareReplicas has all replicas compared.
func (a actor) compareReplicas() {
	var change admin.MemberChange
	for change.Version == 0 && sleep(a.ctx, time.Second) {
		change, _ = a.system.Admin(FirstMember).ChangeMembers(a.ctx, admin.ChangeMembersRequest{Compare: true})
	}
	for sleep(a.ctx, time.Second) {
		view, isEqual := a.checkReplicas()
		isComparing := slices.ContainsFunc(view.Groups, func(g admin.Group) bool {
			return slices.ContainsFunc(g.Replicas, func(r admin.Replica) bool { return r.Comparing || r.Compared.IsZero() })
		})
		if !isEqual || (view.Version >= change.Version && !isComparing) {
			return
		}
	}
}

// checkReplicas records a problem if a member reports replicas that differ. The view is empty if that member does not answer.
func (a actor) checkReplicas() (view admin.Cluster, isEqual bool) {
	ctx, cancel := context.WithTimeout(a.ctx, time.Second)
	defer cancel()
	view, _ = a.system.Admin(pick(a.random, a.system.Members())).Cluster(ctx)
	for _, c := range view.Conditions {
		if c.Kind == admin.ReplicasDiffer {
			a.history.problem("G18: %s", c.Message)
			return view, false
		}
	}
	return view, true
}
