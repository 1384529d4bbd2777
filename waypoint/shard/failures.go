package shard

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/model"
)

// FlagRejected and Exhausted, added to Fail.Failures, say that the message was its subscriber's for the last time, who has rejected it, or failed too often: it is to
// be given up when it is where its address's dead letters go. Whatever the limit is by then, and whoever is attached: nobody has it.
const (
	FlagRejected  uint32 = 1 << 31
	FlagExhausted uint32 = 1 << 30

	deadLetterFlags = FlagRejected | FlagExhausted
)

// deadLetterCause is the cause for which a message is not to be delivered any more; 0: there is none.
func (f *failedMessage) deadLetterCause(limit uint32) model.Cause {
	switch {
	case f.failures&FlagRejected != 0:
		return model.CauseRejected
	case f.failures&FlagExhausted != 0 || f.exhausted(limit):
		return model.CauseMaxDeliveries
	}
	return 0
}

// DeadLetterCause is the cause for which a message of a backlog is not to be delivered any more, and will be given up; 0: there is none.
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

// PendingDeadLetters lists these messages of a subscription, in order: those that wait to be with the dead letters and, if all are asked for, those that somebody may have, whose
// max-deliveries was lowered since.
func (m *Machine) PendingDeadLetters(sub uint64, all bool) (seqs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		for i := range c.failed {
			if f := &c.failed[i]; f.failures&deadLetterFlags != 0 || all && f.deadLetterCause(c.limits.MaxFailures()) != 0 {
				seqs = append(seqs, f.seq)
			}
		}
	}
	return seqs
}

// WithPendingDeadLetters lists the subscriptions that have such messages, by id. It looks at all cursors.
func (m *Machine) WithPendingDeadLetters() (subs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	for sub, c := range m.cursors {
		if slices.ContainsFunc(c.failed, func(f failedMessage) bool { return f.deadLetterCause(c.limits.MaxFailures()) != 0 }) {
			subs = append(subs, sub)
		}
	}
	slices.Sort(subs)
	return subs
}

// ExhaustedBy lists the messages of a subscription that would have failed too often with another max-deliveries.
func (m *Machine) ExhaustedBy(sub uint64, limit uint32) (seqs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		for i := range c.failed {
			if f := &c.failed[i]; f.exhausted(limit) {
				seqs = append(seqs, f.seq)
			}
		}
	}
	return seqs
}

// exhausted says whether a message has failed as often as a max-deliveries allows.
func (f *failedMessage) exhausted(limit uint32) bool {
	return limit > 0 && f.failures&deadLetterFlags == 0 && f.failures >= limit
}
