package shard

import (
	"iter"
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
)

// This file has the scans behind an operator's accounts of disk use and of losses. They visit only the feeds that store or have
// dropped messages, copy little, and release the lock after every chunk of cursors, so a result is not a consistent snapshot.

// Identity names a subscription, queue or history.
type Identity struct {
	Sub         uint64
	Name, Owner string // The name of a history is its pattern.
	Removed     bool   // see SubscriptionStatus.Removed
}

func (c *cursor) identity() Identity {
	id := Identity{Sub: c.sub, Name: c.name, Owner: c.owner, Removed: c.status.Removed}
	if c.isHistory() {
		id.Name = c.feed.view.Address
	}
	return id
}

// DiskUse is what one cursor keeps on disk. A message counts in full, even if other cursors keep it too.
type DiskUse struct {
	Identity
	Backlog     uint64 // in bytes, including the annotations that the subscriber has added
	Recoverable uint64 // in bytes
}

// Bytes returns the total size.
func (u *DiskUse) Bytes() uint64 { return u.Backlog + u.Recoverable }

// EachDiskUse calls fn for each cursor that keeps a message on disk. fn runs with the lock held and must not call the Machine.
//
// The result has the bytes of each user who is charged for a cursor (Cursor.Payer). If several of a user's cursors share a feed,
// their messages count once. The figure is an upper bound, because only the records on disk tell which messages feeds share.
func (m *Machine) EachDiskUse(fn func(DiskUse)) map[string]uint64 {
	type usage struct{ backlogs, aboveFloor, recoverable, annotations uint64 }
	byPayer := map[string]uint64{}
	var cursors []*cursor
	for _, t := range m.collectFeeds(&m.nonEmptyFeeds) {
		m.mu.RLock()
		cursors = append(cursors[:0], t.cursors...)
		stored := t.stored().Bytes
		m.mu.RUnlock()
		inFeed := map[string]usage{}
		inChunks(m, cursors, func(c *cursor) {
			backlog := listedBacklog(c.limits, c.backlog(), c.isAbsent())
			use := DiskUse{Identity: c.identity(), Backlog: backlog.Bytes + c.annotationBytes, Recoverable: c.recoverable().Bytes}
			if use.Bytes() == 0 {
				return
			}
			fn(use)
			u := inFeed[c.payer]
			u.backlogs += c.backlog().Bytes
			u.aboveFloor = max(u.aboveFloor, c.feed.head.Totals.Bytes-c.floor.Totals.Bytes)
			u.recoverable += use.Recoverable
			u.annotations += c.annotationBytes
			inFeed[c.payer] = u
		})
		for payer, u := range inFeed {
			// All of the user's backlogs lie above the lowest of their floors.
			byPayer[payer] += min(min(u.backlogs, u.aboveFloor)+u.recoverable, stored) + u.annotations
		}
	}
	return byPayer
}

// LoggedDrops is the drop log of one cursor, as EachDropLog presents it.
type LoggedDrops struct {
	Identity
	Address string
	Limits  model.Limits
	Extents iter.Seq[DropExtent]
	Folded  []FoldedDrops
}

// EachDropLog calls fn for each drop log. fn runs with the lock held, and must neither call the Machine nor keep its argument.
func (m *Machine) EachDropLog(fn func(*LoggedDrops)) {
	var cursors []*cursor
	var log LoggedDrops
	for _, t := range m.collectFeeds(&m.droppingFeeds) {
		m.mu.RLock()
		cursors = append(cursors[:0], t.dropping...)
		m.mu.RUnlock()
		inChunks(m, cursors, func(c *cursor) {
			log = LoggedDrops{Identity: c.identity(), Address: c.feed.view.Address, Limits: c.limits, Folded: c.drops.Folded}
			log.Extents = func(yield func(DropExtent) bool) {
				if implied, ok := c.impliedExtent(m.time); !ok || yield(implied) {
					c.drops.Extents(yield)
				}
			}
			fn(&log)
		})
	}
}

func (m *Machine) collectFeeds(set *seqMap[*feed]) []*feed {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return slices.AppendSeq(make([]*feed, 0, set.len()), set.from(0))
}
