package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// PartitionLoss counts the messages that bypassed a subscription because partitioned routers did not know of the subscription
// yet. No shard ever saw these messages, so meta stores the count, and the consumer receives the count in its gap report.
type PartitionLoss struct {
	UpperBound   uint64 // UpperBound is the most messages that can have been lost at the routers that have reported.
	PendingNodes uint64 // PendingNodes is the number of routers that have not reported yet.
}

// Exceeds reports whether l shows more loss than was already acknowledged. A decrease of PendingNodes is not a new loss.
func (l PartitionLoss) Exceeds(acked PartitionLoss) bool {
	return l.UpperBound > acked.UpperBound || l.PendingNodes > acked.PendingNodes
}

// Latest returns the more recent of two values for the same subscription, regardless of their order of arrival. This is possible
// because a router's report can only raise UpperBound and lower PendingNodes.
func (l PartitionLoss) Latest(other PartitionLoss) PartitionLoss {
	if other.UpperBound > l.UpperBound || (other.UpperBound == l.UpperBound && other.PendingNodes < l.PendingNodes) {
		return other
	}
	return l
}

// Max returns the maximum of each field, so that Exceeds(result) is false for both l and other.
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
