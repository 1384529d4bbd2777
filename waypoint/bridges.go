package waypoint

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

const (
	// leaderlessTakeover is how long a shard may have no leader before this member runs the shard's broker rules.
	leaderlessTakeover = 3 * time.Second
	// handoverOverlap is how long a member keeps forwarding direct messages to a broker after the rule has moved, so that
	// publishers have a bridge while the next member connects.
	handoverOverlap = time.Second
)

// BridgeAssigner decides which bridges a member runs. A broker rule runs at the leader of its address's shard. So it is
// close to the stored messages, and moves whenever a member fails, stalls or is drained.
//
// A member without a quorum cannot know who else runs a rule. It runs them all, because direct messages must flow without
// a quorum (G9). That duplicates nothing that a queue or a subscription delivers, at either end.
//
// A BridgeAssigner is not safe for concurrent use.
type BridgeAssigner struct {
	w      *Waypoint
	shards []shardAssignment
}

// shardAssignment says whether this member runs the rules of one shard.
type shardAssignment struct {
	runs            bool
	lastRun         time.Time // when runs was last true
	leaderlessSince time.Time // zero while the shard has a leader
}

func (s *shardAssignment) update(self, leader string, now time.Time) {
	switch {
	case leader != "":
		s.runs = leader == self
		s.leaderlessSince = time.Time{}
	case s.leaderlessSince.IsZero():
		s.leaderlessSince = now
	case now.Sub(s.leaderlessSince) >= leaderlessTakeover:
		s.runs = true
	}
	if s.runs {
		s.lastRun = now
	}
}

// NewBridgeAssigner returns the assigner of a member.
func NewBridgeAssigner(w *Waypoint) *BridgeAssigner {
	return &BridgeAssigner{w: w, shards: make([]shardAssignment, len(w.shards))}
}

// Assigned returns the bridges that this member must run now. It must be called a few times per second.
func (a *BridgeAssigner) Assigned() (bridges []model.Bridge) {
	now, state := time.Now(), a.w.cfg.Guard.State()
	for i, s := range a.w.shards {
		leader, _ := s.group.KnownLeader()
		a.shards[i].update(a.w.cfg.Network.Node(), leader, now)
	}
	a.w.client.EachBrokerRule(func(rule *model.BrokerRule, shard uint32) {
		if state == nil || rule.Disabled || int(shard) > len(a.shards) {
			return
		}
		s := &a.shards[shard-1]
		for _, direction := range rule.Directions() {
			if s.runs || (direction == model.BrokerOut && rule.Direct() && now.Sub(s.lastRun) < handoverOverlap) {
				bridges = append(bridges, model.Bridge{Rule: *rule, Direction: direction, Broker: state.Brokers[rule.Broker]})
			}
		}
	})
	for i := range bridges {
		bridges[i].ReverseBacklogs = a.w.client.ReverseBacklogs(bridges[i].Rule.Name)
	}
	return bridges
}
