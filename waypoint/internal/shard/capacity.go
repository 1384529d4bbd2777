package shard

// This file compares backlogs with their limits. The leader uses these functions when it admits publishes, evicts messages,
// raises alarms and seeks, so that all four agree on when a backlog becomes full (reaches a size limit) and when it stops being
// full.

import (
	"cmp"

	"github.com/posthouse/posthouse/router/common/model"
)

// defaultMaxInFlight applies if a subscription sets no max-in-flight.
const defaultMaxInFlight = 1000

// MaxInFlight returns how many deliveries of one consumer may be unsettled.
func MaxInFlight(l model.Limits) int { return int(cmp.Or(l.MaxInFlight, defaultMaxInFlight)) }

// LowMark returns 90% of limit. A backlog that has reached a limit counts as full until it has fallen to the low mark: with
// max-messages 1,000, until 900 messages remain.
func LowMark(limit uint64) uint64 { return limit/10*9 + limit%10*9/10 }

// AboveLowMark reports whether a backlog is above the low mark of max-messages or max-bytes.
func AboveLowMark(l model.Limits, b Totals) bool {
	return (l.MaxMessages > 0 && b.Messages > LowMark(l.MaxMessages)) || (l.MaxBytes > 0 && b.Bytes > LowMark(l.MaxBytes))
}

// EffectiveLimits returns l with the default max-in-flight filled in if l sets none.
func EffectiveLimits(l model.Limits) model.Limits {
	l.MaxInFlight = uint64(MaxInFlight(l))
	return l
}

// Excess returns by how much a backlog exceeds max-messages and max-bytes.
func Excess(l model.Limits, backlog Totals) (over Totals) {
	if l.MaxMessages > 0 && backlog.Messages > l.MaxMessages {
		over.Messages = backlog.Messages - l.MaxMessages
	}
	if l.MaxBytes > 0 && backlog.Bytes > l.MaxBytes {
		over.Bytes = backlog.Bytes - l.MaxBytes
	}
	return over
}

// NearestSizeLimit returns the size limit that the backlog is closest to reaching, measured as the fraction in use. counted is
// the part of the backlog that counts toward the limits. The result limit is model.CauseMaxMessages, or BytesCause for the limit
// on bytes. bound is that limit's value, and used is the amount in use, both in messages or both in bytes. The results are zero
// if the subscription has no size limit.
func (c *Cursor) NearestSizeLimit(counted Totals) (limit model.Cause, used, bound uint64) {
	l := c.SizeLimits()
	bytesAreNearer := float64(counted.Bytes)*float64(l.MaxMessages) > float64(counted.Messages)*float64(l.MaxBytes)
	switch {
	case l.MaxBytes > 0 && (l.MaxMessages == 0 || bytesAreNearer):
		return c.BytesCause(), counted.Bytes, l.MaxBytes
	case l.MaxMessages > 0:
		return model.CauseMaxMessages, counted.Messages, l.MaxMessages
	}
	return 0, 0, 0
}

// HasRoom reports whether another message of the backlog's average size fits within the size limits. counted is the part of the
// backlog that counts toward the limits.
func (c *Cursor) HasRoom(counted Totals) bool {
	average := Totals{Messages: 1, Bytes: c.Backlog.Bytes / max(c.Backlog.Messages, 1)}
	return Excess(c.SizeLimits(), counted.Add(average)) == Totals{}
}

// SuspendsAtLimit reports whether a subscription that reaches a size limit is suspended, which means that it keeps its backlog
// and drops new messages.
func SuspendsAtLimit(l model.Limits) bool {
	return l.Overflow == model.OverflowDropNewest || l.Overflow == model.OverflowSuspend
}

// AwaitsResume reports whether the subscription is suspended under the overflow mode suspend, and so waits for an operator to
// resume it. The overflow mode drop-newest also suspends a cursor, but AwaitsResume returns false for such a cursor, which
// resumes by itself at the low mark.
func (c *Cursor) AwaitsResume() bool {
	byDiskLimit := c.SuspendCause == model.CauseDisk && c.Limits.Overflow == model.OverflowSuspend
	return c.SuspendCause == model.CauseSuspended || byDiskLimit
}

// AverageMessage returns the average size of a feed's stored messages. A backlog is full if a message of that size does not fit.
func (t *Feed) AverageMessage() Totals {
	return Totals{Messages: 1, Bytes: t.Stored.Bytes / max(t.Stored.Messages, 1)}
}

// FullSubscriptions returns the subscriptions of a feed that have no room for another message of average size, assuming that the
// whole backlog counts toward the limits.
func (m *Machine) FullSubscriptions(t *Feed) []uint64 {
	return m.Overflowing(t.ID, t.Head.Totals.Add(t.AverageMessage()))
}
