package shard

// This file estimates the memory of the shard's state that grows with the consumers' behavior, which is called the tracked bytes.
// For example, if a consumer settles messages 2 and 4 but not 1 and 3, the cursor (the subscription's position) must remember two
// ranges.
//
// The constants are the approximate heap bytes of one entry, including the entry's share of B-tree nodes that are half full:
//   - spanBytes: a range that a cursor has settled out of order, or a hole (a deleted range in a feed, a log of stored messages).
//   - failedBytes: the state of a message whose delivery has failed.
//   - dropExtentBytes: a drop extent, which is a range of messages in a subscription's record of its drops (the drop log).
const (
	spanBytes       = 128
	failedBytes     = 112
	dropExtentBytes = 160
)

// DropExtentMemory is the approximate heap bytes of a drop extent, including the hole that may follow the extent.
const DropExtentMemory = dropExtentBytes + spanBytes

// SpanMemory is the approximate heap bytes of a settled range or a hole.
const SpanMemory = spanBytes

func (s *spans) heapBytes() int64 { return int64(s.len()) * spanBytes }

func (c *cursor) trackedBytes() int64 {
	return c.ranges.heapBytes() + int64(c.failed.len())*failedBytes
}

// TrackedBytes returns the approximate heap bytes of a cursor's settled ranges and failed messages.
func (m *Machine) TrackedBytes(sub uint64) int64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		return c.trackedBytes()
	}
	return 0
}

// AllTrackedBytes returns the sum of TrackedBytes over all cursors, plus the heap bytes of all holes and drop logs. It takes
// constant time and does not wait for Apply, so the result may reflect a partly applied command.
func (m *Machine) AllTrackedBytes() int64 { return m.trackedBytes.Load() }

// countTrackedBytes computes AllTrackedBytes from scratch.
func (m *Machine) countTrackedBytes() (sum int64) {
	for _, c := range m.cursors {
		sum += c.trackedBytes() + int64(c.drops.len())*dropExtentBytes
	}
	for _, t := range m.feeds {
		sum += t.holes.heapBytes() + t.copies.heapBytes()
	}
	return sum
}
