package raft

// hashicorp/raft checks for a silent leader only every one to two heartbeat timeouts, and a follower refuses pre-votes
// until its own check has run. A failover then takes over two timeouts. So each follower makes the library check as soon
// as the timeout has passed. All followers then campaign at once, and transport/prevote.go has them take turns.
//
// A shorter timeout is no alternative, because heartbeats wait behind syncs. Nor is a TimeoutNow request to oneself,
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
	// The library checks at once when its timeout is lowered. It reads the last contact again, so a late call is harmless.
	setTimeouts := func(d time.Duration) error {
		return inst.reconfigure(func(c *hraft.ReloadableConfig) {
			c.HeartbeatTimeout = d
			c.ElectionTimeout = d
		})
	}
	if err := cmp.Or(setTimeouts(timeout+time.Nanosecond), setTimeouts(timeout)); err != nil {
		inst.group.logger.Error("cannot start an election early", "error", err)
	}
	return timeout
}

// Turn returns this replica's place among the voters, from 0, and whether it still asks for pre-votes for a term.
func (inst *instance) Turn(term uint64) (place int, campaigning bool) {
	g := inst.group
	if g.instance() != inst {
		return 0, false
	}
	voters := slices.DeleteFunc(g.Members(), func(m Member) bool { return !m.Voter })
	own := slices.IndexFunc(voters, func(m Member) bool { return m.Self })
	if own < 0 {
		return 0, false
	}
	// Each group starts with another voter, so that one node does not win all elections.
	first := int(g.id % uint32(len(voters)))
	place = (own - first + len(voters)) % len(voters)
	return place, inst.raft.State() == hraft.Candidate && inst.raft.CurrentTerm() < term
}
