package shard

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
)

// Check verifies the invariants of the in-memory state, which consists mainly of feeds (logs of messages) and cursors (each
// subscription's state in its feed). For example, acknowledged + dropped + backlog = received must hold for each cursor. The
// error wraps storage.ErrCorrupt.
func (m *Machine) Check() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.check()
}

// check implements Check. The tail of a large message is stored in parts under one ID, to which feeds, uploads and prepared
// transactions can refer. check recounts those references, to verify Machine.partRefs.
func (m *Machine) check() error {
	ids := map[uint64]int{} // references to each parts ID
	for _, t := range m.feeds {
		if err := errors.Join(t.check(m.last), t.tails.check(ids, m.partRefs, m.last)); err != nil {
			return fmt.Errorf("%w: feed %d: %w", storage.ErrCorrupt, t.id, err)
		}
		if isListed := m.nonEmptyFeeds.get(t.id) != nil; isListed != (t.stored().Messages > 0) {
			return fmt.Errorf("%w: the list of non-empty feeds is wrong about feed %d", storage.ErrCorrupt, t.id)
		}
	}
	for _, c := range m.cursors {
		if err := c.check(); err != nil {
			return fmt.Errorf("%w: cursor of subscription %d: %w", storage.ErrCorrupt, c.sub, err)
		}
	}
	if counted, found := m.trackedBytes.Load(), m.countTrackedBytes(); counted != found {
		return fmt.Errorf("%w: ranges, holes and failed messages take %d bytes, but %d are counted", storage.ErrCorrupt, found, counted)
	}
	if err := m.Dedup.check(); err != nil {
		return fmt.Errorf("%w: producers: %w", storage.ErrCorrupt, err)
	}
	for _, l := range m.streams {
		if err := errors.Join(l.check(m.last), l.uploads.check(ids, m.partRefs, m.last)); err != nil {
			return fmt.Errorf("%w: publish stream %d: %w", storage.ErrCorrupt, l.id, err)
		}
	}
	for _, p := range m.Transactions.prepared {
		if err := p.tails().check(ids, m.partRefs, m.last); err != nil {
			return fmt.Errorf("%w: prepared transaction %d: %w", storage.ErrCorrupt, p.parts, err)
		}
	}
	for id, n := range m.partRefs {
		// partRefs must list only the IDs that have two or more references, each with the count found above.
		if n < 2 || ids[id] != n {
			return fmt.Errorf("%w: parts %d have reference count %d, but %d references", storage.ErrCorrupt, id, n, ids[id])
		}
	}
	return nil
}

func (t *feed) check(last counters) error {
	switch {
	case len(t.cursors) == 0:
		return fmt.Errorf("no cursors")
	case t.id > last.feed || t.head.Seq > last.seq:
		return fmt.Errorf("ID %d or head %d exceeds the shard's counters", t.id, t.head.Seq)
	case !t.head.follows(t.trimmed):
		return fmt.Errorf("head %v precedes the trimmed position %v", t.head, t.trimmed)
	}
	if err := t.holes.check(t.trimmed, t.head); err != nil {
		return fmt.Errorf("holes: %w", err)
	}
	for _, x := range t.tails {
		if x.number <= t.trimmed.Seq || x.number > t.head.Seq || t.holes.contains(x.number) {
			return fmt.Errorf("tail of nonexistent message %d", x.number)
		}
	}
	for _, c := range t.cursors {
		// Trimming (deleting the feed's oldest messages) must not pass a cursor's floor, where the backlog begins. The exception
		// is a suspended cursor without a backlog, which needs no message although its floor stays behind.
		if c.floor.Seq < t.trimmed.Seq && !c.needsNothing() {
			return fmt.Errorf("trimmed position %v is past the floor %v of subscription %d", t.trimmed, c.floor, c.sub)
		}
	}
	return nil
}

// check verifies that the spans (ranges of messages) are non-empty, ordered, and between begin and end. At least one message must
// separate each span from the previous span, and the first span from begin, because they would otherwise have been merged.
func (s *spans) check(begin, end Position) error {
	var sum Totals
	for e := range s.from(0) {
		inOrder := e.begin().follows(begin) && e.end().follows(e.begin()) && end.follows(e.end())
		if !inOrder || e.After == e.Before {
			return fmt.Errorf("%d..%d, totals %v to %v, is not between %v and %v", e.From, e.Through, e.Before, e.After, begin, end)
		}
		if e.Before.Messages == begin.Totals.Messages {
			return fmt.Errorf("%d..%d is not merged with its predecessor", e.From, e.Through)
		}
		begin = e.end()
		sum = sum.Add(e.Totals())
	}
	if sum != s.totals {
		return fmt.Errorf("they add up to %v, but %v is counted", sum, s.totals)
	}
	return nil
}

func (c *cursor) check() error {
	// head is where the backlog ends: the feed's head or, for a suspended cursor, the position at which the cursor was suspended.
	head := c.end()
	settled := c.acknowledged
	if !c.feed.head.follows(head) || (c.suspension.cause != 0 && c.limitDropsSince == 0) {
		return fmt.Errorf("invalid suspension at %v: first loss at time %d, feed head %v", head, c.limitDropsSince, c.feed.head)
	}
	for _, t := range c.dropped {
		settled = settled.Add(t)
	}
	if !head.follows(c.floor) || !c.floor.follows(c.start) || !head.Totals.Covers(c.settledTotals) {
		return fmt.Errorf("start %v, floor %v, settled totals %v and head %v are out of order", c.start, c.floor, c.settledTotals, head)
	}
	if err := c.ranges.check(c.floor, head); err != nil {
		return fmt.Errorf("ranges: %w", err)
	}
	// Compute the backlog from the positions, and compare the result with the counters.
	backlog := head.Totals.Sub(c.floor.Totals).Sub(c.ranges.totals)
	received := head.Totals.Sub(c.start.Totals)
	if settled.Add(backlog) != received || backlog != c.backlog() {
		return fmt.Errorf("settled %v plus backlog %v (cached: %v) does not equal received %v",
			settled, backlog, c.backlog(), received)
	}
	if c.floor.Totals == head.Totals && c.floor.Seq != head.Seq {
		return fmt.Errorf("the backlog is empty, but floor %v is not at the head %v", c.floor, head)
	}
	for f := range c.failed.from(0) {
		if c.settled(f.seq) || f.seq > head.Seq {
			return fmt.Errorf("delivery counts for message %d, which is not in the backlog", f.seq)
		}
	}
	if len(c.gap.pieces) > model.MaxGapRanges {
		return fmt.Errorf("the gap has %d ranges", len(c.gap.pieces))
	}
	for i := range c.gap.pieces {
		p := &c.gap.pieces[i]
		overlaps := i > 0 && c.gap.pieces[i-1].Version > p.previousVersion()
		validVersions := p.Messages <= p.Version && p.Version <= c.gap.version
		empty := p.From > p.Through || p.Messages == 0
		if !validVersions || empty || overlaps {
			return fmt.Errorf("gap piece %d is invalid or out of order: %+v", i, *p)
		}
	}
	for _, h := range c.holders {
		if h.Gen > c.gen {
			return fmt.Errorf("holder generation %d exceeds the cursor's generation %d", h.Gen, c.gen)
		}
	}
	return nil
}

func (s *publishStream) check(last counters) error {
	if s.id > last.stream {
		return fmt.Errorf("ID exceeds the shard's counter")
	}
	for i, r := range s.refused {
		if r.Number > s.last || (i > 0 && s.refused[i-1].Number >= r.Number) {
			return fmt.Errorf("refusal %d is out of order or exceeds the last number %d", r.Number, s.last)
		}
	}
	return nil
}

func (d *DedupIndex) check() error {
	bytes, pages := int64(0), 0
	checked := map[*keySet]bool{}
	for _, t := range d.m.feeds {
		if checked[t.keys] {
			continue
		}
		checked[t.keys] = true
		for id, p := range t.keys.producers {
			if p.id != id || len(p.pages) == 0 {
				return fmt.Errorf("producer %x of feed %d has %d pages and ID %x", id, t.id, len(p.pages), p.id)
			}
			for i, page := range p.pages {
				known := d.pages[page.number] == page && page.number <= d.m.last.dedupPage
				outOfOrder := i > 0 && p.pages[i-1].number >= page.number
				if !known || len(page.seqs) == 0 || outOfOrder {
					return fmt.Errorf("page %d of %x is empty, unknown or out of order", page.number, id)
				}
			}
			bytes += bytesOf(p.pages)
			pages += len(p.pages)
		}
	}
	if bytes != d.bytes.Total() || pages != len(d.pages) {
		return fmt.Errorf("found %d pages of %d bytes, but the index counts %d pages of %d bytes", pages, bytes, len(d.pages), d.bytes.Total())
	}
	return nil
}
