package waypoint

import (
	"time"

	"github.com/posthouse/posthouse/router/common/model"
)

const (
	// leaderlessTakeover is how long a shard may have no leader before this member runs the broker rules of the shard's
	// addresses. Normally the shard's leader runs these rules.
	leaderlessTakeover = 3 * time.Second
	// handoverOverlap is how long a member keeps forwarding direct messages (those that are not stored) to a broker after the
	// rule has moved to another member. The overlap covers the time that the other member needs to connect to the broker.
	handoverOverlap = time.Second
)

// BridgeAssigner decides which bridges a member runs. A broker rule moves messages between a Posthouse address and an external
// broker, and a bridge is one direction of such a rule. A rule runs at the leader of the shard that stores the rule's address, so
// the rule is close to the stored messages, and fails over with the leader when a member fails, stalls or is drained.
//
// A member without a quorum cannot know which other members run a rule, but direct messages must flow without a quorum (G9). So
// when a shard has had no leader for leaderlessTakeover (3 s), the member runs all rules of that shard. Running a rule on several
// members does not duplicate the messages that a queue or a subscription delivers, in Posthouse or at the broker.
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

// Assigned returns the bridges that this member must run now. Call Assigned a few times per second.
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
