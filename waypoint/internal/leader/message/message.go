package message

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Message is a stored message in memory, with or without its payload. The message belongs to a feed, which is the log of one
// address and selector. Before and After are the feed's cumulative count and bytes, without and with the message. Time is when
// the message was stored, by the Raft group's clock.
type Message struct {
	Seq         uint64
	Time        int64
	Expiry      shard.Expiry
	Delay       shard.Delay
	Group       uint64       // the hash of the group-id; 0 if in no group
	ValueKey    model.Digest // the hash of the last-value key; zero if there is none
	Before      shard.Totals
	After       shard.Totals
	Payload     []byte // nil if the payload is not in memory
	Priority    shard.Priority
	Shared      bool         // other feeds store the message too
	Address     string       // the address published to; empty if the feed's view implies it (shard.View.AddressOf)
	TailSize    uint64       // the bytes of a large message that follow Payload and stay on disk
	Annotations *annotations // Added by a consumer's outcome, in the subscription that read the message; may be nil.
	Copy        *shard.Copy  // Set only if an operator's redelivery made this message as a copy of a dropped message.
}

// Overhead is the approximate size of a message in memory, without its payload.
const Overhead = 160

// Range returns the range that contains only this message.
func (m *Message) Range() shard.Range {
	return shard.Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}

// Due returns the time on the Raft group's clock from which the message may be delivered, or 0 if the message was not delayed
// when stored. timeline relates that clock to the wall clock. When the timeline changes, for example because the wall clock has
// jumped, the caller must call Due again.
func (m *Message) Due(timeline *clustertime.Timeline) int64 { return m.Delay.Due(m.Time, timeline) }

// DeliveredAge returns the message's age in milliseconds, which a router subtracts from the TTL in the payload so that the
// consumer sees the remaining TTL. The result is 0 if the message has no expiry, and otherwise at least 1.
func (m *Message) DeliveredAge(clock clustertime.Clock) uint64 {
	if m.Expiry == (shard.Expiry{}) {
		return 0
	}
	age := uint64(max(clustertime.Age(clock, m.Time), 1))
	if m.Copy != nil {
		age += m.Copy.Age // A copy has the original's TTL in its payload, so the original's age counts too.
	}
	return age
}

// Size returns the bytes that the message counts toward the limit on deliveries to one router (pb.DeliveryWindow).
func (m *Message) Size() int {
	if m.Annotations == nil {
		return len(m.Payload)
	}
	return len(m.Payload) + len(m.Annotations.Encoded)
}

// AnnotationVersion returns the version of the annotations that were read with the message, or 0 if it had none.
func (m *Message) AnnotationVersion() uint32 {
	if m.Annotations == nil {
		return 0
	}
	return m.Annotations.version
}

// Memory returns the approximate bytes that the message takes in a buffer.
func (m *Message) Memory() int64 { return int64(m.Size()) + Overhead }

// WithoutPayload converts the record of a stored message to a Message that has neither payload nor annotations.
func WithoutPayload(m *shard.Message) Message {
	return Message{Seq: m.Seq, Time: m.Time, Expiry: m.Expiry, Delay: m.Delay, Group: m.Group, Before: m.Before, After: m.After,
		Priority: m.Priority, ValueKey: m.ValueKey, TailSize: m.TailSize, Shared: m.Shared, Address: m.Address, Copy: m.Copy}
}
