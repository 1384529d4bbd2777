package leader

import (
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// DiskShare keeps the last of the disk from a user who stores most of the messages (G15). It is immutable.
//
// Disk limits stop only the largest backlogs, so a user could fill the disk with new ones. Giving all of them a disk limit
// was rejected, because small backlogs would then drop accepted messages. Instead the user's own publishes are refused.
type DiskShare struct {
	User string
	// BacklogBytes is the size up to which the user may still fill each of its backlogs that has no disk limit.
	BacklogBytes uint64
}

func (s *DiskShare) refusal() *pb.Refusal {
	return &pb.Refusal{
		Condition: condLimit, Reason: uint32(model.ReasonDisk), LimitName: rpc.LimitDiskShare, Limit: s.BacklogBytes,
		RetryAfterMs: retryAfterMs,
	}
}
