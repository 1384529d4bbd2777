package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// PartitionLoss counts the messages that bypassed a subscription because partitioned routers did not know of it yet. No
// shard ever saw these messages, so meta stores the count, and the consumer receives it as part of its gap.
type PartitionLoss struct {
	UpperBound   uint64 // upper bound on the messages, from the routers that have reported
	PendingNodes uint64 // routers that have not reported
}

// Exceeds reports whether l includes a loss that acked does not. A drop in Unknown alone is not a new loss.
func (l PartitionLoss) Exceeds(acked PartitionLoss) bool {
	return l.UpperBound > acked.UpperBound || l.PendingNodes > acked.PendingNodes
}

// Latest returns the more recent of two values for one subscription, whichever order they arrived in. Reports only
// raise AtMost and lower Unknown.
func (l PartitionLoss) Latest(other PartitionLoss) PartitionLoss {
	if other.UpperBound > l.UpperBound || (other.UpperBound == l.UpperBound && other.PendingNodes < l.PendingNodes) {
		return other
	}
	return l
}

// Max returns the maximum of each field, which is the least value that neither l nor other exceeds.
func (l PartitionLoss) Max(other PartitionLoss) PartitionLoss {
	return PartitionLoss{UpperBound: max(l.UpperBound, other.UpperBound), PendingNodes: max(l.PendingNodes, other.PendingNodes)}
}

// Proto returns the wire form of l, or nil if l is zero.
func (l PartitionLoss) Proto() *pb.PartitionLoss {
	if l == (PartitionLoss{}) {
		return nil
	}
	return &pb.PartitionLoss{AtMost: l.UpperBound, PendingNodes: l.PendingNodes}
}

// PartitionLossFromProto is the inverse of PartitionLoss.Proto.
func PartitionLossFromProto(p *pb.PartitionLoss) PartitionLoss {
	return PartitionLoss{UpperBound: p.GetAtMost(), PendingNodes: p.GetPendingNodes()}
}
