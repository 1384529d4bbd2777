package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// These flags in FailDelivery.Failures mark a message as a pending dead letter, because its subscriber rejected it or
// it reached max-deliveries. It is never delivered again, even if the limit or the consumer changes. The leader drops
// it once it is stored at the dead-letter address.
const (
	FlagRejected  uint32 = 1 << 31
	FlagExhausted uint32 = 1 << 30

	deadLetterFlags = FlagRejected | FlagExhausted
)

// deadLetterCause returns why the message must not be delivered again under the given max-deliveries, or 0.
func (f *failedMessage) deadLetterCause(limit uint32) model.Cause {
	switch {
	case f.failures&FlagRejected != 0:
		return model.CauseRejected
	case f.failures&FlagExhausted != 0 || f.exhausted(limit):
		return model.CauseMaxDeliveries
	}
	return 0
}

// DeadLetterCause returns why a message in a backlog must not be delivered again, or 0 if it may be.
func (m *Machine) DeadLetterCause(sub, seq uint64) model.Cause {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		if i, ok := c.findFailed(seq); ok {
			return c.failed[i].deadLetterCause(c.limits.MaxFailures())
		}
	}
	return 0
}

// PendingDeadLetters returns the seqs of a subscription's messages that are flagged as dead letters, in order. If all
// is set, it includes messages that exceed a max-deliveries that was lowered later, and which may still be in flight.
func (m *Machine) PendingDeadLetters(sub uint64, all bool) (seqs []uint64) {
	return m.failedSeqs(sub, 0, func(c *cursor, f *failedMessage) bool {
		return f.failures&deadLetterFlags != 0 || all && f.deadLetterCause(c.limits.MaxFailures()) != 0
	})
}

// WithPendingDeadLetters returns the sorted IDs of the subscriptions that have messages with a DeadLetterCause. It
// scans all cursors.
func (m *Machine) WithPendingDeadLetters() (subs []uint64) {
	return m.subsWhere(func(c *cursor) bool {
		return slices.ContainsFunc(c.failed, func(f failedMessage) bool { return f.deadLetterCause(c.limits.MaxFailures()) != 0 })
	})
}

// ExhaustedBy returns the seqs of a subscription's unflagged messages that would reach the given max-deliveries.
func (m *Machine) ExhaustedBy(sub uint64, limit uint32) (seqs []uint64) {
	return m.failedSeqs(sub, 0, func(_ *cursor, f *failedMessage) bool { return f.exhausted(limit) })
}

// exhausted reports whether an unflagged message has reached the given max-deliveries.
func (f *failedMessage) exhausted(limit uint32) bool {
	return limit > 0 && f.failures&deadLetterFlags == 0 && f.failures >= limit
}

// DeliveryState is what a cursor has recorded about the deliveries of one message.
type DeliveryState struct {
	Settled    bool   // see Machine.IsSettled; if it is set, the other fields are zero
	Attempts   uint32 // see Machine.Attempts
	Failures   uint32 // see Machine.Failures
	RetryAt    int64  // see FailDelivery.RetryAt
	DeadLetter bool   // it has FlagRejected or FlagExhausted
}

// DeliveryState returns the state of a message in a subscription, as of one command.
func (m *Machine) DeliveryState(sub, seq uint64) DeliveryState {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil || c.settled(seq) {
		return DeliveryState{Settled: true}
	}
	var f failedMessage
	if i, ok := c.findFailed(seq); ok {
		f = c.failed[i]
	}
	return DeliveryState{
		Attempts:   max(f.count, c.seeks.rewinds.count(seq)),
		Failures:   f.failures &^ deadLetterFlags,
		RetryAt:    f.retryAt,
		DeadLetter: f.failures&deadLetterFlags != 0,
	}
}
