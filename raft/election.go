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

	"github.com/posthouse/posthouse/raft/internal/membership"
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

// maxElectionDoublings bounds the election timeout at four times the heartbeat timeout. That is enough for any disk that
// can keep a leader, whose heartbeats wait behind the followers' syncs.
const maxElectionDoublings = 2

// electionBackoff doubles the election timeout with each term that has no leader, and resets it when one is known.
//
// An election takes four syncs in a row: the candidate's term and vote, and then a voter's. On slow disks, a candidate with
// a fixed timeout would always give up before its votes arrive. Failed pre-votes start no term, so a partition does not
// raise the timeout.
type electionBackoff struct {
	term      uint64 // at the last update
	doublings int
}

// update sets the timeout of the replica's next election. The library keeps that of the current one.
func (b *electionBackoff) update(inst *instance) {
	before := b.doublings
	term := inst.raft.CurrentTerm()
	if leader, _ := inst.raft.LeaderWithID(); leader != "" {
		b.doublings = 0
	} else if term != b.term {
		b.doublings = min(b.doublings+1, maxElectionDoublings)
	}
	b.term = term
	if b.doublings == before {
		return
	}
	g := inst.group
	timeout := g.cfg.HeartbeatTimeout << b.doublings
	if b.doublings == maxElectionDoublings {
		g.logger.Info("an election had no winner; if this repeats, check the latency of the disks and the network", "timeout", timeout)
	}
	if err := inst.reconfigure(func(c *hraft.ReloadableConfig) { c.ElectionTimeout = timeout }); err != nil {
		g.logger.Error("cannot change the election timeout", "error", err)
	}
}

// Campaigns reports whether this replica still asks for pre-votes for a term.
func (inst *instance) Campaigns(term uint64) bool {
	return inst.group.instance() == inst && inst.raft.State() == hraft.Candidate && inst.raft.CurrentTerm() < term
}

// Place returns a voter's position, from 0, in the order in which the voters campaign.
func (inst *instance) Place(id string) int {
	g := inst.group
	voters := slices.DeleteFunc(g.Members(), func(m Member) bool { return !m.Voter })
	index := slices.IndexFunc(voters, func(m Member) bool { return m.Replica == id })
	// A witness or a drained node would only have to hand over again.
	isUnfit := id == inst.id && (g.isDamaged() || !membership.ShouldLead(g.node.roster.current(), g.id, g.node.Name()))
	if index < 0 || isUnfit {
		return len(voters)
	}
	// The order differs by group, so that no node is first in all of them.
	first := int(g.id % uint32(len(voters)))
	return (index - first + len(voters)) % len(voters)
}
