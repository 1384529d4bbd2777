package shard

import (
	"math"
	"slices"

	"github.com/tidwall/btree"

	"github.com/posthouse/posthouse/router/common/model"
)

// FailDelivery.Failures holds a failure count in its low bits, and these flags in its two high bits. A flag marks the message as
// a pending dead letter, because the subscriber rejected the message (FlagRejected) or the message reached max-deliveries
// (FlagExhausted). A flagged message is never delivered again, even if the limit or the consumer changes. The leader drops the
// message once the dead-letter address has stored it.
const (
	FlagRejected  uint32 = 1 << 31
	FlagExhausted uint32 = 1 << 30

	deadLetterFlags = FlagRejected | FlagExhausted
	lowestFlag      = FlagExhausted
)

// failedMessages holds one entry, by seq, for each message in a cursor's backlog that has failed deliveries, has annotations from
// the subscriber, or has been superseded by a newer message with the same last-value key.
type failedMessages struct {
	seqMap[*failedMessage]
	// byFailures indexes the entries that have failures, so that a search for the highest counts does not visit the other
	// entries. The flags are high bits, so the pending dead letters come last. The tree is nil while empty.
	byFailures *btree.BTreeG[failureKey]
	annotated  int // the number of entries with annotations
}

type failureKey struct {
	failures uint32
	seq      uint64
}

func (a failureKey) less(b failureKey) bool {
	if a.failures != b.failures {
		return a.failures < b.failures
	}
	return a.seq < b.seq
}

// setFailures sets f.failures, and updates the index byFailures. Never assign to f.failures directly.
func (s *failedMessages) setFailures(f *failedMessage, failures uint32) {
	if f.failures == failures {
		return
	}
	if s.byFailures == nil {
		s.byFailures = btree.NewBTreeGOptions(failureKey.less, btree.Options{NoLocks: true})
	}
	s.byFailures.Delete(failureKey{f.failures, f.seq})
	f.failures = failures
	if failures > 0 {
		s.byFailures.Set(failureKey{failures, f.seq})
	}
	if s.byFailures.Len() == 0 {
		s.byFailures = nil
	}
}

// setAnnotationVersion sets f.annotationVersion, and updates the count of annotated entries. Never assign to the field directly.
func (s *failedMessages) setAnnotationVersion(f *failedMessage, version uint32) {
	if f.annotationVersion > 0 {
		s.annotated--
	}
	f.annotationVersion = version
	if version > 0 {
		s.annotated++
	}
}

func (s *failedMessages) remove(f *failedMessage) {
	s.setFailures(f, 0)
	s.setAnnotationVersion(f, 0)
	s.delete(f.seq)
}

// ascendFailures visits the entries with at least minimum failures, by failures and then by seq, until visit returns false.
func (s *failedMessages) ascendFailures(minimum uint32, visit func(failureKey) bool) {
	if s.byFailures != nil {
		s.byFailures.Ascend(failureKey{failures: minimum}, visit)
	}
}

// leastFailing returns the first entry that ascendFailures would visit.
func (s *failedMessages) leastFailing(minimum uint32) (first failureKey, ok bool) {
	s.ascendFailures(minimum, func(key failureKey) bool {
		first, ok = key, true
		return false
	})
	return first, ok
}

// withFailures returns the sorted seqs of the entries whose failures field, including the flags, is in [minimum, maximum].
func (s *failedMessages) withFailures(minimum, maximum uint32) (seqs []uint64) {
	s.ascendFailures(minimum, func(key failureKey) bool {
		if key.failures > maximum {
			return false
		}
		seqs = append(seqs, key.seq)
		return true
	})
	slices.Sort(seqs)
	return seqs
}

// deadLetterThreshold returns the lowest value of failedMessage.failures at which a message must not be delivered again. That is
// max-deliveries, or the lowest dead-letter flag if the cursor has no such limit.
func (c *cursor) deadLetterThreshold() uint32 {
	if limit := c.limits.MaxFailures(); limit > 0 {
		return min(limit, lowestFlag)
	}
	return lowestFlag
}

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

// DeadLetterCause returns why a message in a backlog must not be delivered again, or 0 if the message may be delivered.
func (m *Machine) DeadLetterCause(sub, seq uint64) model.Cause {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if c := m.cursors[sub]; c != nil {
		if f := c.failed.get(seq); f != nil {
			return f.deadLetterCause(c.limits.MaxFailures())
		}
	}
	return 0
}

// PendingDeadLetters returns the seqs of a subscription's messages that are flagged as dead letters, in order. After
// max-deliveries has been lowered, other messages may have reached the new limit without being flagged, and may still be in
// flight. If the parameter all is true, the result includes those messages too.
func (m *Machine) PendingDeadLetters(sub uint64, all bool) (seqs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	switch {
	case c == nil:
		return nil
	case all:
		return c.failed.withFailures(c.deadLetterThreshold(), math.MaxUint32)
	}
	return c.failed.withFailures(lowestFlag, math.MaxUint32)
}

// WithPendingDeadLetters returns the sorted IDs of the subscriptions that have a message that must not be delivered again (see
// DeadLetterCause). It scans all cursors.
func (m *Machine) WithPendingDeadLetters() (subs []uint64) {
	return m.subsWhere(func(c *cursor) bool {
		_, found := c.failed.leastFailing(c.deadLetterThreshold())
		return found
	})
}

// ExhaustedBy returns the seqs of a subscription's messages that have at least limit failures, and are not flagged as dead
// letters. These messages would have reached max-deliveries if it were set to limit.
func (m *Machine) ExhaustedBy(sub uint64, limit uint32) (seqs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil || limit == 0 {
		return nil
	}
	return c.failed.withFailures(limit, lowestFlag-1)
}

// FirstFailing returns the seq and failure count of the oldest message in a backlog that has at least max(minimum, 1) failures
// and is not flagged as a dead letter. It returns 0, 0 if there is none.
func (m *Machine) FirstFailing(sub uint64, minimum uint32) (seq uint64, count uint32) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil {
		return 0, 0
	}
	// byFailures is ordered by failure count and then by seq, so the first entry with each count is the oldest message with that
	// count. Compare only those entries, by jumping from one count to the next.
	for {
		key, ok := c.failed.leastFailing(minimum)
		if !ok || key.failures >= lowestFlag {
			return seq, count
		}
		if count == 0 || key.seq < seq {
			seq, count = key.seq, key.failures
		}
		minimum = key.failures + 1
	}
}

// exhausted reports whether an unflagged message has reached the given max-deliveries.
func (f *failedMessage) exhausted(limit uint32) bool {
	return limit > 0 && f.failures&deadLetterFlags == 0 && f.failures >= limit
}

// DeliveryState is what a cursor has recorded about the deliveries of one message.
type DeliveryState struct {
	Settled    bool   // The message is acknowledged or dropped, or the cursor does not exist. The other fields are then zero.
	Attempts   uint32 // unsuccessful deliveries, including those that seeks have added
	Failures   uint32 // failures that count toward max-deliveries
	RetryAt    int64  // the end of the backoff, in elapsed milliseconds; 0 for none
	DeadLetter bool   // the message has FlagRejected or FlagExhausted
}

// DeliveryState returns the state of a message in a subscription. All fields are read atomically, between two commands.
func (m *Machine) DeliveryState(sub, seq uint64) DeliveryState {
	m.mu.RLock()
	defer m.mu.RUnlock()
	c := m.cursors[sub]
	if c == nil || c.settled(seq) {
		return DeliveryState{Settled: true}
	}
	var f failedMessage
	if stored := c.failed.get(seq); stored != nil {
		f = *stored
	}
	return DeliveryState{
		Attempts:   max(f.count, c.seeks.rewinds.count(seq)),
		Failures:   f.failures &^ deadLetterFlags,
		RetryAt:    f.retryAt,
		DeadLetter: f.failures&deadLetterFlags != 0,
	}
}
