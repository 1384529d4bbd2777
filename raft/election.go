package raft

// hashicorp/raft checks for a silent leader only every one to two heartbeat timeouts, and a follower refuses pre-votes (the trial
// vote before an election) until its own check has run. A failover would therefore take more than two timeouts, or over 1.2 s
// with the default of 600 ms. To shorten that, each follower makes the library check as soon as the leader has been silent for
// one timeout. All followers then become candidates at once, so transport/prevote.go makes the candidates campaign in a fixed
// order (CampaignRank) to avoid a split vote.
//
// A shorter heartbeat timeout is not an alternative, because a busy node would miss the deadline. Nor can a follower send itself
// a TimeoutNow request: TimeoutNow skips the pre-vote, and so would let a partitioned follower depose a healthy leader.

import (
	"cmp"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"
)

// checkLeaderContact makes a follower start an election if the leader has been silent for the heartbeat timeout. It takes the
// time at which the follower learned of that leader, and returns how long the caller may wait before calling again.
func (inst *instance) checkLeaderContact(learned time.Time) time.Duration {
	timeout := inst.group.cfg.HeartbeatTimeout
	if leader, _ := inst.raft.LeaderWithID(); leader == "" || inst.raft.State() != hraft.Follower {
		return timeout
	}
	// A new leader gets a full timeout. LastContact alone can predate that leader, because an append that does not match the log
	// names the leader but does not update LastContact.
	if silence := min(time.Since(inst.raft.LastContact()), time.Since(learned)); silence < timeout {
		return timeout - silence
	}
	inst.restartTimer()
	return timeout
}

// restartTimer makes a follower check at once whether the leader has been silent for too long. If the leader has been heard from
// meanwhile, the check does nothing. restartTimer also makes a candidate adopt a changed election timeout. hashicorp/raft does
// both when the heartbeat timeout is lowered, so restartTimer raises the timeouts by 1 ns and lowers them again.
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

// updateElectionTimeout extends the timeout of the next election by Group.DiskAllowance, which grows while disks are slow. With a
// fixed timeout and slow disks, every election would time out before the votes are synced.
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
	// This candidate is still waiting with the old, longer timeout, so restart the timer to end a split vote sooner. A restart
	// must not postpone the deadline of the previous restart, or the timer might never fire.
	now := time.Now()
	ends := now.Add(2 * timeout) // the library waits for one to two timeouts
	postpones := now.Before(w.timerEnds) && ends.After(w.timerEnds)
	if !postpones {
		w.timerEnds = ends
		inst.restartTimer()
	}
}

// Campaigns reports whether this replica is still a candidate that requests pre-votes for term.
func (inst *instance) Campaigns(term uint64) bool {
	return inst.group.instance() == inst && inst.raft.State() == hraft.Candidate && inst.raft.CurrentTerm() < term
}

// CampaignRank returns a voter's position, from 0, in the order in which the voters campaign.
func (inst *instance) CampaignRank(id string) int {
	g := inst.group
	voters := slices.DeleteFunc(g.Members(), func(m Member) bool { return !m.Voter })
	index := slices.IndexFunc(voters, func(m Member) bool { return m.Replica == id })
	// Rank this replica last if it is damaged or should not lead (for example, if drained), because such a leader would only have
	// to hand over again.
	isUnfit := id == inst.id && (g.isDamaged() || !g.shouldLead(g.node.Name()))
	if index < 0 || isUnfit {
		return len(voters)
	}
	// Rotate the order by the group ID, so that no node is first in every group.
	first := int(g.id % uint32(len(voters)))
	return (index - first + len(voters)) % len(voters)
}
