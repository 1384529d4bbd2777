package shard

import (
	"cmp"
	"math"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// The queries in this file tell the leader which subscriptions' limits affect a new message. Most of them take a feed: the
// ordered log of the messages stored for one address and selector. The subscriptions with that address and selector share the
// feed, and each has a cursor in it.

// Overflowing returns the sorted IDs of the subscriptions that would exceed max-messages or max-bytes if new messages were added
// to the feed. The argument at is the feed's running totals including those messages. The cost depends only on the number of
// results.
func (m *Machine) Overflowing(feed uint64, at Totals) []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[feed]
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

// largestMessage returns the size above which c drops a new message on arrival, or 0 if there is no such size. The feed's other
// cursors still get the message.
func (c *cursor) largestMessage() uint64 {
	switch {
	case c.limits.Overflow == model.OverflowReject:
		// In this overflow mode, the leader refuses a publish that does not fit, so nothing is dropped on arrival.
		return 0
	case c.isHistory():
		// A history (a cursor that retains messages for replay) must only ever drop its oldest messages. It cannot report a
		// missing message, so a replay would silently omit a message that was dropped on arrival.
		return 0
	}
	return c.sizeLimits().MaxBytes
}

// TooSmallFor returns the feed's subscriptions that must drop a message of the given size, each with the cause of the drop. For
// these subscriptions, the message would not fit even into an empty backlog. The cost depends only on the number of results.
func (m *Machine) TooSmallFor(feed, bytes uint64) map[uint64]model.Cause {
	m.mu.RLock()
	defer m.mu.RUnlock()
	causes := map[uint64]model.Cause{}
	if t := m.feedsByID[feed]; t != nil {
		t.heaps[byMaxBytes].below(bytes, func(c *cursor) {
			if c.limits.MaxBytes != 0 && bytes > c.limits.MaxBytes {
				causes[c.sub] = model.CauseMaxBytes
			} else {
				// The message fits max-bytes, but exceeds the lower limit that was set because of low disk space.
				causes[c.sub] = model.CauseDisk
			}
		})
	}
	return causes
}

// QueueOn returns the subscription that is the queue at an address. An address has at most one queue, and a queue has no
// selector.
func (m *Machine) QueueOn(address string) (sub uint64, ok bool) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if t := m.feeds[Unfiltered(address)]; t != nil {
		for _, c := range t.cursors {
			if c.isQueue() {
				return c.sub, true
			}
		}
	}
	return 0, false
}

// AgeLimit is the max-age of a subscription. The zero value stands for no subscription.
type AgeLimit struct {
	Sub    uint64
	Millis int64 // math.MaxInt64 without a max-age
	Queue  bool
}

// AgeLimit returns the max-age that bounds how long a publish to the feed may be delayed. That is the max-age of the feed's queue
// or, if the feed has no queue, the longest max-age among the feed's subscriptions. Histories and removed subscriptions (deleted,
// but still restorable) do not count, because they have no consumers. AgeLimit scans all of the feed's cursors.
func (m *Machine) AgeLimit(feed uint64) (longest AgeLimit) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[feed]
	if t == nil {
		return longest
	}
	for _, c := range t.cursors {
		if c.isHistory() || c.status.Removed {
			continue
		}
		limit := AgeLimit{Sub: c.sub, Millis: cmp.Or(c.limits.MaxAge().Milliseconds(), math.MaxInt64), Queue: c.isQueue()}
		if limit.Queue {
			return limit
		}
		if limit.Millis > longest.Millis {
			longest = limit
		}
	}
	return longest
}
