package waypoint

import (
	"slices"
	"strings"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// pressure returns the worse of the shard's disk pressure and this node's memory pressure. The levels are ok, warn (publishers
// are notified), low (throttled) and full (rejected). Only the shard's leader calls pressure.
func (s *shardReplica) pressure() rpc.Pressure {
	disk := diskPressure(s.group.Reports())
	if memory := s.memory.Level(); memory > disk.Level {
		return rpc.Pressure{Level: memory, Reason: model.ReasonMemory}
	}
	return disk
}

// diskPressure returns the pressure that the disks of a group's members put on the group's leader. The level is the highest of
// the following:
//   - The level of the worst disk among the healthiest majority of the voters, because a commit needs only a majority. Only live
//     voters are considered.
//   - Low, if the leader's own disk is full. Publishers are then throttled until the leader has transferred leadership.
//   - Warn, if any live replica is short of space. That replica falls behind if necessary, but does not slow publishers (G8).
//
// For example, three voters at the levels ok, low and full give the level low. Voters at ok, ok and full give warn, or low if the
// full disk is the leader's.
func diskPressure(reports []raft.Report) rpc.Pressure {
	level, voters := rpc.LevelOK, 0
	live := make([]rpc.Level, 0, 8) // the levels of the live voters
	var full []string
	for _, r := range reports {
		if r.Voter {
			voters++
		}
		if !r.Live {
			continue
		}
		l := diskLevel(r.DiskLevel)
		level = max(level, min(l, rpc.LevelWarn))
		if r.Voter {
			live = append(live, l)
		}
		if l == rpc.LevelFull {
			full = append(full, r.Node)
			if r.Self {
				level = rpc.LevelLow
			}
		}
	}
	if slices.Sort(live); len(live) > 0 {
		level = max(level, live[min(voters/2, len(live)-1)])
	}
	switch level {
	case rpc.LevelOK:
		return rpc.Pressure{}
	case rpc.LevelFull:
		slices.Sort(full)
		return rpc.Pressure{Level: level, Reason: model.ReasonDisk, Nodes: strings.Join(full, ", ")}
	}
	return rpc.Pressure{Level: level, Reason: model.ReasonDisk}
}

func diskLevel(l storage.SpaceLevel) rpc.Level {
	switch l {
	case storage.SpaceOK:
		return rpc.LevelOK
	case storage.SpaceWarn:
		return rpc.LevelWarn
	case storage.SpaceLow:
		return rpc.LevelLow
	}
	return rpc.LevelFull
}
