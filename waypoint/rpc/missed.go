package rpc

import "github.com/posthouse/posthouse/waypoint/internal/pb"

// PartitionLoss is what routers that were cut off may have let past a subscription that was made meanwhile: its gap with cause
// `isolated`. No shard ever saw these messages, so meta keeps the count, beside those of the shards.
type PartitionLoss struct {
	AtMost  uint64 `json:"at_most,omitempty"` // messages, by what the routers have reported
	Unknown uint64 `json:"unknown,omitempty"` // routers that have not
}

// Exceeds says whether m tells anything that is not in heard. A router that has reported since is not news of a loss.
func (m PartitionLoss) Exceeds(heard PartitionLoss) bool {
	return m.AtMost > heard.AtMost || m.Unknown > heard.Unknown
}

// Latest is the later one of two states of a subscription, in whatever order they came: reports only add, and whoever has
// reported is not unknown any more.
func (m PartitionLoss) Latest(o PartitionLoss) PartitionLoss {
	if o.AtMost > m.AtMost || o.AtMost == m.AtMost && o.Unknown < m.Unknown {
		return o
	}
	return m
}

// Max is what somebody knows who has heard both.
func (m PartitionLoss) Max(o PartitionLoss) PartitionLoss {
	return PartitionLoss{AtMost: max(m.AtMost, o.AtMost), Unknown: max(m.Unknown, o.Unknown)}
}

// PartitionLossUpdate tells what a subscription has missed, when that has changed, to the router that has its link, and again when
// that router opens a session (meta's leader to agent).
type PartitionLossUpdate struct {
	Sub       uint64
	Loss      PartitionLoss
	AckedLoss PartitionLoss // by the subscriber, of that
}

func (*PartitionLossUpdate) Kind() Kind { return KindMissed }

func (m *PartitionLossUpdate) appendTo(b []byte) []byte {
	b = appendUint(b, m.Sub)
	return m.AckedLoss.appendTo(m.Loss.appendTo(b))
}

func (m *PartitionLossUpdate) decode(r *reader) {
	m.Sub = r.uint()
	m.Loss.decode(r)
	m.AckedLoss.decode(r)
}

func (m PartitionLoss) appendTo(b []byte) []byte {
	return appendUint(appendUint(b, m.AtMost), m.Unknown)
}

func (m *PartitionLoss) decode(r *reader) { m.AtMost, m.Unknown = r.uint(), r.uint() }

// Proto returns the wire form of m, or nil if m is zero.
func (m PartitionLoss) Proto() *pb.PartitionLoss {
	if m == (PartitionLoss{}) {
		return nil
	}
	return &pb.PartitionLoss{AtMost: m.AtMost, Unknown: m.Unknown}
}

// PartitionLossFromProto is the inverse of PartitionLoss.Proto.
func PartitionLossFromProto(p *pb.PartitionLoss) PartitionLoss {
	return PartitionLoss{AtMost: p.GetAtMost(), Unknown: p.GetUnknown()}
}
