package message

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Message is a stored message in memory, with or without its payload. Before and After are the feed's running totals without and
// with the message. Time is when the message was stored, by the Raft group's clock.
type Message struct {
	Seq         uint64
	Time        int64
	Expiry      shard.Expiry
	Delay       shard.Delay
	Group       uint64       // see shard.StreamPublish.Group
	ValueKey    model.Digest // see shard.StreamPublish.ValueKey
	Before      shard.Totals
	After       shard.Totals
	Payload     []byte // nil if the payload is not in memory
	Priority    shard.Priority
	Shared      bool         // other feeds store the message too
	Address     string       // the address of the publish; empty unless the feed has a pattern
	TailSize    uint64       // the bytes of a large message that follow Payload, which stay on disk
	Annotations *annotations // set by the subscription that the message was read for; may be nil
	Copy        *shard.Copy  // nil unless the message is a redelivered copy
}

// Overhead is the approximate size of a message in memory, without its payload.
const Overhead = 160

// Range returns the range that contains only this message.
func (m *Message) Range() shard.Range {
	return shard.Range{From: m.Seq, Through: m.Seq, Before: m.Before, After: m.After}
}

// Due returns the elapsed time from which the message may be delivered, or 0 if the message was not delayed when stored. The
// result is valid until the timeline changes; see shard.Delay.Due.
func (m *Message) Due(timeline *clustertime.Timeline) int64 { return m.Delay.Due(m.Time, timeline) }

// DeliveredAge returns the milliseconds that a router subtracts from the TTL in the payload. The result is 0 only if the message
// has no expiry.
func (m *Message) DeliveredAge(clock clustertime.Clock) uint64 {
	if m.Expiry == (shard.Expiry{}) {
		return 0
	}
	age := uint64(max(clustertime.Age(clock, m.Time), 1))
	if m.Copy != nil {
		age += m.Copy.Age // a copy has the original's payload, including the TTL
	}
	return age
}

// Size returns the bytes that the message counts toward a session's delivery window.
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
