package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// PartitionLoss counts the messages that bypassed a subscription because partitioned routers did not know of it yet. No
// shard ever saw these messages, so meta stores the count, and the consumer receives it as part of its gap.
type PartitionLoss struct {
	AtMost  uint64 // upper bound on the messages, from the routers that have reported
	Unknown uint64 // routers that have not reported
}

// Exceeds reports whether l includes a loss that acked does not. A drop in Unknown alone is not a new loss.
func (l PartitionLoss) Exceeds(acked PartitionLoss) bool {
	return l.AtMost > acked.AtMost || l.Unknown > acked.Unknown
}

// Latest returns the more recent of two values for one subscription, whichever order they arrived in. Reports only
// raise AtMost and lower Unknown.
func (l PartitionLoss) Latest(other PartitionLoss) PartitionLoss {
	if other.AtMost > l.AtMost || (other.AtMost == l.AtMost && other.Unknown < l.Unknown) {
		return other
	}
	return l
}

// Max returns the maximum of each field, which is the least value that neither l nor other exceeds.
func (l PartitionLoss) Max(other PartitionLoss) PartitionLoss {
	return PartitionLoss{AtMost: max(l.AtMost, other.AtMost), Unknown: max(l.Unknown, other.Unknown)}
}

// Proto returns the wire form of l, or nil if l is zero.
func (l PartitionLoss) Proto() *pb.PartitionLoss {
	if l == (PartitionLoss{}) {
		return nil
	}
	return &pb.PartitionLoss{AtMost: l.AtMost, Unknown: l.Unknown}
}

// PartitionLossFromProto is the inverse of PartitionLoss.Proto.
func PartitionLossFromProto(p *pb.PartitionLoss) PartitionLoss {
	return PartitionLoss{AtMost: p.GetAtMost(), Unknown: p.GetUnknown()}
}
