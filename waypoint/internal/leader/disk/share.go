package disk

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Share keeps the user who stores more than half of the bytes from filling the disk when space is low (guarantee G15). It is
// immutable.
//
// The first defense is a disk limit, a temporary max-bytes that holds a large backlog at its current size (see Limits). Only the
// largest backlogs get a disk limit, so the user could still fill the disk by creating new backlogs. The leader therefore refuses
// the user's publishes if they would take one of the user's own backlogs above BacklogBytes. Giving every backlog a disk limit
// instead would make small backlogs drop accepted messages.
type Share struct {
	User string
	// BacklogBytes is the size up to which User may still fill each of the user's backlogs that has no disk limit.
	BacklogBytes uint64
}

// Refusal returns the refusal for a publish that exceeds the share.
func (s *Share) Refusal() *pb.Refusal {
	return &pb.Refusal{
		Condition: rpc.OverLimit, Reason: uint32(model.ReasonDisk), LimitName: rpc.LimitDiskShare, Limit: s.BacklogBytes,
		RetryAfterMs: rpc.RetryAfterMs,
	}
}
