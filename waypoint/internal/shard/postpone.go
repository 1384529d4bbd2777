package shard

import "github.com/posthouse/posthouse/router/common/model"

// The leader may postpone the drops of a subscription that has no consumer; see leader/limiter/postpone.go. The backlog then
// exceeds a limit in the replicated state, and the messages that the limit requires to be dropped are its pending drops.
//
// Which limit is postponed is not replicated, and never affects the outcome of Apply. It only keeps the cursor out of the heap in
// which the leader would find it for that limit.

// MinPostponingCursors is how many subscriptions must share a feed for their drops to be postponed. With fewer, dropping in the
// command that stores a message costs less than an additional command.
const MinPostponingCursors = 8

// isAbsent reports whether c's pending drops would follow from its limits and its feed alone: c has no consumer, no message that
// may have to be dead-lettered, and no limit that drops other messages than the oldest. Only an attach or a change of limits
// ends that state.
func (c *cursor) isAbsent() bool {
	dropsOldest := c.limits.Overflow == model.OverflowDropOldest || !c.limits.IsBounded()
	return dropsOldest && len(c.holders) == 0 && c.failed.len() == 0 && c.limits.LastValue != model.On && !c.isHistory()
}

// MayPostpone reports whether the state machine knows of no reason against postponing a subscription's drops.
func (m *Machine) MayPostpone(sub uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return false
	}
	// A message with a TTL expires once it is the oldest, so the time at which it becomes the oldest decides the cause of its drop.
	// After Restore, any message that was already stored may have a TTL.
	mayExpire := c.floor.Seq < c.feed.lastExpiring
	return len(c.feed.cursors) >= MinPostponingCursors && c.isAbsent() && !mayExpire && c.status.DiskLimit == 0 && c.suspension.cause == 0
}

// pendingOverflow returns the size limit that an absent cursor exceeds, or 0.
func (c *cursor) pendingOverflow() model.Cause {
	switch over := Excess(c.limits, c.backlog()); {
	case over == Totals{} || !c.isAbsent():
		return 0
	case over.Messages > 0:
		return model.CauseMaxMessages
	}
	return model.CauseMaxBytes
}

// Postpone stops reporting a subscription for one limit: in Overflowing for CauseMaxMessages or CauseMaxBytes, and in
// ExpiryTracker.Due for CauseMaxAge. It replaces the limit of an earlier call, and 0 stands for none.
func (m *Machine) Postpone(sub uint64, limit model.Cause) {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := m.cursors[sub]
	if c == nil || c.postponed == limit {
		return
	}
	if c.postponed != 0 {
		m.Expiries.restart(c, m.Expiries.oldestBound(c))
	}
	if limit == model.CauseMaxAge {
		m.Expiries.schedule(c, ruleMaxAge, Never)
	}
	if limit != 0 {
		m.postponingFeeds[c.feed.id] = c.feed
	}
	c.postponed = limit
	c.feed.updateHeaps(c)
}

// Postponed returns the limit of the last Postpone for a subscription.
func (m *Machine) Postponed(sub uint64) model.Cause {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		return c.postponed
	}
	return 0
}

// HasPostponed reports whether Postpone has been called for a subscription of the feed.
func (m *Machine) HasPostponed(feed uint64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.postponingFeeds[feed] != nil
}

// MayHavePendingDrops reports whether a limit of a subscription is postponed, or may have been postponed by an earlier leader.
// now is an elapsed time.
func (m *Machine) MayHavePendingDrops(sub uint64, now int64) bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	return c != nil && (c.postponed != 0 || c.pendingOverflow() != 0 || (c.isAbsent() && m.Expiries.earliestOverAge(c) <= now))
}

// MayBeOverAge reports whether a subscription may have a message that exceeds max-age at now, without reading storage.
func (e *ExpiryTracker) MayBeOverAge(sub uint64, now int64) bool {
	e.m.mu.RLock()
	defer e.m.mu.RUnlock()
	c := e.m.cursors[sub]
	return c != nil && e.earliestOverAge(c) <= now
}

func (e *ExpiryTracker) earliestOverAge(c *cursor) int64 {
	return e.exceedsMaxAgeAt(c, e.oldestBound(c))
}

// ListedBacklog returns the backlog without the pending drops of the size limits, for reports that cannot have the leader apply
// them. The result is an estimate that assumes messages of equal size, and is never above a limit.
func (c *Cursor) ListedBacklog() Totals { return listedBacklog(c.Limits, c.Backlog, c.Absent) }

func listedBacklog(l model.Limits, backlog Totals, isAbsent bool) Totals {
	over := Excess(l, backlog)
	if !isAbsent || over == (Totals{}) {
		return backlog
	}
	average := backlog.Bytes / backlog.Messages
	messages := backlog.Messages - over.Messages
	if over.Bytes > 0 {
		messages = min(messages, l.MaxBytes/average)
	}
	return Totals{Messages: messages, Bytes: messages * average}
}
