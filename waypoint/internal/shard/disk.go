package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// withDiskLimit returns l with max-bytes lowered to diskLimit. A disk limit is an additional bound on a backlog's bytes, which
// the leader sets when disk space is low. A diskLimit of 0 means no disk limit.
func withDiskLimit(l model.Limits, diskLimit uint64) model.Limits {
	if l.MaxBytes == 0 || (diskLimit != 0 && diskLimit < l.MaxBytes) {
		l.MaxBytes = diskLimit
	}
	return l
}

func (c *cursor) sizeLimits() model.Limits { return withDiskLimit(c.limits, c.status.DiskLimit) }

// SizeLimits returns the limits to enforce on the backlog's size: Limits, with max-bytes lowered to Status.DiskLimit.
func (c *Cursor) SizeLimits() model.Limits { return withDiskLimit(c.Limits, c.Status.DiskLimit) }

// BytesCause returns which limit determines the max-bytes in SizeLimits: model.CauseMaxBytes or model.CauseDisk.
func (c *Cursor) BytesCause() model.Cause {
	if c.SizeLimits().MaxBytes != c.Limits.MaxBytes {
		return model.CauseDisk
	}
	return model.CauseMaxBytes
}

// DiskLimited returns the sorted IDs of the subscriptions that have a disk limit. It scans all cursors.
func (m *Machine) DiskLimited() []uint64 {
	return m.subsWhere(func(c *cursor) bool { return c.status.DiskLimit != 0 })
}

// WithoutDiskLimit returns the sorted IDs of the subscriptions that have no disk limit, and whose backlog and annotations take at
// least minBytes. It scans all cursors.
func (m *Machine) WithoutDiskLimit(minBytes uint64) []uint64 {
	return m.subsWhere(func(c *cursor) bool { return c.status.DiskLimit == 0 && c.diskBytes() >= minBytes })
}

// UnboundedWithoutDiskLimit is like WithoutDiskLimit for the unbounded backlogs of one feed. The result is not sorted.
func (m *Machine) UnboundedWithoutDiskLimit(feed, minBytes uint64) (subs []uint64) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	t := m.feedsByID[feed]
	if t == nil || t.stored().Bytes < minBytes {
		return nil
	}
	for _, c := range t.cursors {
		if !c.limits.IsBounded() && c.status.DiskLimit == 0 && c.diskBytes() >= minBytes {
			subs = append(subs, c.sub)
		}
	}
	return subs
}

func (c *cursor) diskBytes() uint64 { return c.backlog().Bytes + c.annotationBytes }

// FeedSize measures the disk space of one feed's backlogs and histories (the messages retained for replay), in bytes. The sizes
// include the annotations that subscribers have added.
type FeedSize struct {
	Needed  uint64 // what the backlogs and histories keep on disk; a shared message counts once
	Largest uint64 // the size of the largest backlog or history
	Payer   string // the user that is charged for Largest
	// Removed is the space in use beyond Needed. It holds recoverable dropped messages, and the backlogs of deleted subscriptions
	// that can still be restored.
	Removed uint64

	ID       uint64 // the feed
	Sub      uint64 // the subscription or history whose size is Largest
	Appended uint64 // the bytes of all messages that the feed has ever received
}

// updateNonEmpty updates Machine.nonEmptyFeeds. Call it when a feed may have become empty or non-empty.
func (m *Machine) updateNonEmpty(t *feed) {
	if t.stored().Messages > 0 {
		m.nonEmptyFeeds.set(t.id, t)
	} else {
		m.nonEmptyFeeds.delete(t.id)
	}
}

// NonEmptyFeedIDs returns the sorted IDs of the feeds that store at least one message. It does not visit the empty feeds. The
// caller owns the slice.
func (m *Machine) NonEmptyFeedIDs() []uint64 {
	m.mu.RLock()
	defer m.mu.RUnlock()
	ids := make([]uint64, 0, m.nonEmptyFeeds.len())
	for t := range m.nonEmptyFeeds.from(0) {
		ids = append(ids, t.id)
	}
	return ids
}

// FeedSizes returns the size of every feed that stores a message. Commands may be applied during the call, so the result is not a
// consistent snapshot.
func (m *Machine) FeedSizes() []FeedSize {
	m.mu.RLock()
	feeds := slices.Collect(m.nonEmptyFeeds.from(0))
	m.mu.RUnlock()
	sizes := make([]FeedSize, 0, len(feeds))
	inChunks(m, feeds, func(t *feed) { sizes = append(sizes, t.size()) })
	return sizes
}

func (t *feed) size() (s FeedSize) {
	s.ID = t.id
	s.Appended = t.head.Totals.Bytes
	var annotations FeedSize
	for _, c := range t.cursors {
		if c.status.Removed {
			// The backlog stays on disk only so that the subscription can be restored.
			s.Removed += c.backlog().Bytes
			annotations.Removed += c.annotationBytes
			continue
		}
		s.Needed += c.backlog().Bytes
		annotations.Needed += c.annotationBytes
		if c.diskBytes() > s.Largest {
			s.Largest = c.diskBytes()
			s.Payer = c.payer
			s.Sub = c.sub
		}
	}
	// The backlogs of a feed share their messages, so the sum of the backlogs may be many times what is stored. Cap the sizes at
	// the stored bytes.
	stored := t.stored().Bytes
	s.Needed = min(s.Needed, stored)
	_, recoverable := t.recoverableBytes()
	s.Removed = min(s.Removed+recoverable, stored-s.Needed)
	// Annotations are not shared between subscriptions, so add them in full.
	s.Needed += annotations.Needed
	s.Removed += annotations.Removed
	return s
}
