package raft

// hashicorp/raft checks for a silent leader only every one to two heartbeat timeouts, and a follower refuses pre-votes
// until its own check has run. A failover then takes over two timeouts. So each follower makes the library check as soon
// as the timeout has passed. All followers then campaign at once, and transport/prevote.go has them take turns.
//
// A shorter timeout is no alternative, because a busy node would miss it. Nor is a TimeoutNow request to oneself,
// which skips the pre-vote, and so would let a partitioned follower depose a healthy leader.

import (
	"cmp"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"
)

// checkLeaderContact makes a follower start an election if its leader has been silent for the heartbeat timeout.
// learned is when the follower learned of that leader. It returns the longest wait until the next call.
func (inst *instance) checkLeaderContact(learned time.Time) time.Duration {
	timeout := inst.group.cfg.HeartbeatTimeout
	if leader, _ := inst.raft.LeaderWithID(); leader == "" || inst.raft.State() != hraft.Follower {
		return timeout
	}
	// An append that does not match the log names the leader, but does not count as a contact.
	if silence := min(time.Since(inst.raft.LastContact()), time.Since(learned)); silence < timeout {
		return timeout - silence
	}
	inst.restartTimer()
	return timeout
}

// restartTimer makes a follower check its last contact at once, so a late call is harmless. It makes a candidate adopt a
// changed election timeout. The library does both when its heartbeat timeout is lowered.
func (inst *instance) restartTimer() {
	shift := func(d time.Duration) error {
		return inst.reconfigure(func(c *hraft.ReloadableConfig) {
			c.HeartbeatTimeout += d
			c.ElectionTimeout += d
		})
	}
	if err := cmp.Or(shift(time.Nanosecond), shift(-time.Nanosecond)); err != nil {
		inst.group.logger.Error("cannot start an election early", "error", err)
	}
}

// updateElectionTimeout adds the allowance for slow disks to the timeout of the next election. With a fixed timeout, a
// candidate would always give up before its votes are synced.
func (w *leadershipWatch) updateElectionTimeout() {
	inst := w.inst
	g := inst.group
	timeout := g.cfg.HeartbeatTimeout + g.DiskAllowance()
	before := inst.raft.ReloadableConfig().ElectionTimeout
	if timeout == before {
		return
	}
	if err := inst.reconfigure(func(c *hraft.ReloadableConfig) { c.ElectionTimeout = timeout }); err != nil {
		g.logger.Error("cannot change the election timeout", "error", err)
	}
	if timeout > before || inst.raft.State() != hraft.Candidate {
		return
	}
	// The disks have become faster, so a split vote should end sooner. Repeated restarts must not postpone that forever.
	now := time.Now()
	ends := now.Add(2 * timeout) // the library waits for one to two timeouts
	postpones := now.Before(w.timerEnds) && ends.After(w.timerEnds)
	if !postpones {
		w.timerEnds = ends
		inst.restartTimer()
	}
}

// Campaigns reports whether this replica still asks for pre-votes for a term.
func (inst *instance) Campaigns(term uint64) bool {
	return inst.group.instance() == inst && inst.raft.State() == hraft.Candidate && inst.raft.CurrentTerm() < term
}

// CampaignRank returns a voter's position, from 0, in the order in which the voters campaign.
func (inst *instance) CampaignRank(id string) int {
	g := inst.group
	voters := slices.DeleteFunc(g.Members(), func(m Member) bool { return !m.Voter })
	index := slices.IndexFunc(voters, func(m Member) bool { return m.Replica == id })
	// A witness or a drained node would only have to hand over again.
	isUnfit := id == inst.id && (g.isDamaged() || !g.shouldLead(g.node.Name()))
	if index < 0 || isUnfit {
		return len(voters)
	}
	// The order differs by group, so that no node is first in all of them.
	first := int(g.id % uint32(len(voters)))
	return (index - first + len(voters)) % len(voters)
}
