package waypoint

import (
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/model"
)

// pressure returns the worse of the shard's disk pressure and this node's memory pressure. Only the leader calls it.
func (s *shardReplica) pressure() rpc.Pressure {
	disk := diskPressure(s.group)
	memory := s.memory.Level()
	switch {
	case memory > disk:
		return rpc.Pressure{Level: memory, Reason: model.ReasonMemory}
	case disk > rpc.LevelOK:
		return rpc.Pressure{Level: disk, Reason: model.ReasonDisk}
	}
	return rpc.Pressure{}
}

// diskPressure returns the worst disk level among a group's live replicas, because every committed entry must fit on
// each of them.
func diskPressure(g *raft.Group) rpc.Level {
	disk := rpc.LevelOK
	for _, r := range g.Reports() {
		if r.Live {
			disk = max(disk, diskLevel(r.DiskLevel))
		}
	}
	return disk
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
