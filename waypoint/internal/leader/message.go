package leader

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// message is a stored message in memory, with or without its payload. before and after are the running totals of its
// topic without and with the message, and time is when it was stored, by the Raft group's clock.
type message struct {
	seq         uint64
	time        int64
	expiry      shard.Expiry
	delay       shard.Delay
	group       uint64 // see shard.StreamPublish.Group
	before      shard.Totals
	after       shard.Totals
	payload     []byte       // nil if the payload is not in memory
	shared      bool         // other topics store it too
	address     string       // where it was published; empty unless the topic has a pattern
	tailSize    uint64       // the bytes of a large message that follow payload; they are only on disk
	annotations *annotations // set by the subscription that the message was read for; may be nil
}

// messageOverhead is the approximate size of a message in memory, without its payload.
const messageOverhead = 160

// asRange returns the range that contains only this message.
func (m *message) asRange() shard.Range {
	return shard.Range{From: m.seq, Through: m.seq, Before: m.before, After: m.after}
}

// due returns the elapsed time from which the message may be delivered, or 0 if it was not delayed when it was stored.
// The result is valid until the timeline changes; see shard.Delay.Due.
func (m *message) due(timeline *clustertime.Timeline) int64 { return m.delay.Due(m.time, timeline) }

// size returns the bytes that the message takes of a session's delivery window.
func (m *message) size() int {
	if m.annotations == nil {
		return len(m.payload)
	}
	return len(m.payload) + len(m.annotations.encoded)
}

// annotationVersion returns the version of the annotations that were read with the message, or 0 if it had none.
func (m *message) annotationVersion() uint32 {
	if m.annotations == nil {
		return 0
	}
	return m.annotations.version
}

// memory returns the approximate bytes that the message takes in a buffer.
func (m *message) memory() int64 { return int64(m.size()) + messageOverhead }

func withoutPayload(m *shard.Message) message {
	return message{seq: m.Seq, time: m.Time, expiry: m.Expiry, delay: m.Delay, group: m.Group, before: m.Before, after: m.After,
		tailSize: m.TailSize, shared: m.Shared, address: m.Address}
}
