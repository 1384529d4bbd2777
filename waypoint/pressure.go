package waypoint

import (
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// pressure is the worst of what the shard's publishers have to heed: the disks of all its live replicas, since what is
// committed must fit on each, and the memory of this node, which leads.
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

// diskPressure is the worst of the disks of a group's live replicas.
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
