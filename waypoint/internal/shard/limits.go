package shard

import "slices"

// Overflowing returns the sorted IDs of the topic's subscriptions that would exceed max-messages or max-bytes if the
// topic's totals were at. Its cost depends only on the number of results.
func (m *Machine) Overflowing(topic uint64, at Totals) []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.topicsByID[topic]
	if t == nil {
		return nil
	}
	var subs []uint64
	add := func(c *cursor) { subs = append(subs, c.sub) }
	t.heaps[byMessages].below(at.Messages, add)
	t.heaps[byBytes].below(at.Bytes, add)
	slices.Sort(subs)
	return slices.Compact(subs)
}

// QueueOn returns the subscription that is the queue at an address. There is at most one, and it has no selector.
func (m *Machine) QueueOn(address string) (sub uint64, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if t := m.topics[Unfiltered(address)]; t != nil {
		for _, c := range t.cursors {
			if c.isQueue() {
				return c.sub, true
			}
		}
	}
	return 0, false
}
