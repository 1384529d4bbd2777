package raft

import (
	"cmp"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"
	"github.com/posthouse/posthouse/storage"
)

// The balancer spreads leaders over the nodes. Each group prefers the voter at index (group ID mod voters), in name
// order. While that voter is unavailable the next digit of the ID picks another, so that its groups spread over the
// remaining nodes.
//
// Only the leader acts, and only after the preferred replica has been live, caught up and below its disk limit for
// BalanceStable. A stalled or stranded leader (see stall.go) hands over without that wait, and such a node is never
// chosen. The same holds for a leader with a full disk.

// preferredLeader returns the eligible voter that should lead a group, or false if there is none. It sorts voters.
func preferredLeader(group uint32, voters []string, eligible map[string]bool) (string, bool) {
	if len(voters) == 0 {
		return "", false
	}
	slices.Sort(voters)
	n := uint32(len(voters))
	if first := voters[group%n]; eligible[first] {
		return first, true
	}
	var others []string
	for _, v := range voters {
		if eligible[v] {
			others = append(others, v)
		}
	}
	if len(others) == 0 {
		return "", false
	}
	return others[group/n%uint32(len(others))], true
}

// balancer is the balancing state of one group. The group calls check every BalanceInterval.
type balancer struct {
	group *Group
	since map[string]time.Time // when each node became eligible to lead
	tried time.Time            // the last transfer attempt
}

// check transfers leadership if this replica leads and the preferred one is ready.
func (b *balancer) check() {
	g, self := b.group, b.group.node.Name()
	inst := g.instance()
	if inst == nil || inst.raft.State() != hraft.Leader || g.isDamaged() { // a witness hands over by itself
		b.since = nil
		return
	}
	stalls := g.stallReports()
	voters, fit := b.survey(inst.caughtUpIndex(), stalls)
	if g.replaceStalledLeader(inst.raft.CurrentTerm(), stalls, voters, fit) || !g.Leadership().Leader {
		b.since = nil
		return
	}
	stable := g.cfg.BalanceStable
	_, serves := b.since[self]
	if !serves {
		stable = 0
	} else if g.lastHandover().within(handoverInterval) {
		return
	}
	eligible := map[string]bool{}
	for node := range b.since {
		eligible[node] = true // including nodes that are not stable yet, to avoid a detour through a third node
	}
	to, ok := preferredLeader(g.id, voters, eligible)
	if !ok || to == self || time.Since(b.since[to]) < stable || time.Since(b.tried) < stable {
		return
	}
	b.tried = time.Now()
	if serves {
		g.logger.Info("transferring leadership", "to", to)
	} else {
		reason := "most nodes can reach this node only at its Raft address"
		if g.node.space().Level == storage.SpaceFull {
			reason = "the disk is full"
		}
		g.logger.Warn("transferring leadership: "+reason, "to", to)
	}
	if err := g.TransferLeadership(g.ctx, to); err != nil && g.ctx.Err() == nil {
		g.logger.Warn("leadership transfer failed", "to", to, "error", err)
	}
}

// survey returns the voters, and those that are fit to lead: not stranded and, unless they lead already, live, intact,
// with the log up to minIndex and with free disk space. It also updates since, which leaves out followers that have more
// stalls than this leader or that stalled recently, and this leader if its disk is full and another voter is fit.
func (b *balancer) survey(minIndex uint64, stalls stallReports) (voters, fit []string) {
	reports := slices.DeleteFunc(b.group.Reports(), func(r Report) bool { return !r.Voter })
	for _, r := range reports {
		voters = append(voters, r.Node)
	}
	own, last := stalls.score(b.group.node.Name(), voters, Stall.suspected), b.group.lastHandover()
	since := map[string]time.Time{}
	for _, r := range reports {
		eligible := r.Self || r.canTakeOver() && r.LastIndex >= minIndex && r.DiskLevel < storage.SpaceFull
		if !eligible || stalls.stranded(r.Node, voters) {
			continue
		}
		fit = append(fit, r.Node)
		if r.Self || stalls.score(r.Node, voters, Stall.suspected) <= own && !last.penalizes(r.Node) {
			since[r.Node] = cmp.Or(b.since[r.Node], time.Now())
		}
	}
	if b.group.node.space().Level == storage.SpaceFull && len(fit) > 1 {
		delete(since, b.group.node.Name())
	}
	b.since = since
	return voters, fit
}
