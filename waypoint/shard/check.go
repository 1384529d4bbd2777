package shard

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/model"
)

// Check verifies what must hold at every index, of memory alone: confirmed + given up + backlog = captured, among others.
// The error is storage.ErrCorrupt.
func (m *Machine) Check() error {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.check()
}

func (m *Machine) check() error {
	ids := map[uint64]int{} // of parts, and how many have them
	for _, t := range m.topics {
		if err := errors.Join(t.check(m.last), t.tails.check(ids, m.partRefs, m.last)); err != nil {
			return fmt.Errorf("%w: topic %d: %w", storage.ErrCorrupt, t.id, err)
		}
	}
	for _, c := range m.cursors {
		if err := c.check(); err != nil {
			return fmt.Errorf("%w: cursor of subscription %d: %w", storage.ErrCorrupt, c.sub, err)
		}
	}
	if err := m.Dedup.check(); err != nil {
		return fmt.Errorf("%w: producers: %w", storage.ErrCorrupt, err)
	}
	for _, l := range m.streams {
		if err := errors.Join(l.check(m.last), l.uploads.check(ids, m.partRefs, m.last)); err != nil {
			return fmt.Errorf("%w: lane %d: %w", storage.ErrCorrupt, l.id, err)
		}
	}
	for id, n := range m.partRefs {
		if n < 2 || ids[id] != n {
			return fmt.Errorf("%w: parts %d are counted as those of %d messages and are of %d", storage.ErrCorrupt, id, n, ids[id])
		}
	}
	return nil
}

func (t *topic) check(last counters) error {
	switch {
	case len(t.cursors) == 0:
		return fmt.Errorf("it has no cursor")
	case t.id > last.topic || t.head.Seq > last.seq:
		return fmt.Errorf("id %d or head %d is beyond the shard's counters", t.id, t.head.Seq)
	case !t.head.follows(t.trimmed):
		return fmt.Errorf("head %v is before tail %v", t.head, t.trimmed)
	}
	if err := t.holes.check(t.trimmed, t.head); err != nil {
		return fmt.Errorf("holes: %w", err)
	}
	for _, x := range t.tails {
		if x.number <= t.trimmed.Seq || x.number > t.head.Seq || t.holes.contains(x.number) {
			return fmt.Errorf("there are parts of message %d, which was deleted or never there", x.number)
		}
	}
	for _, c := range t.cursors {
		if c.floor.Seq < t.trimmed.Seq && !c.needsNothing() {
			return fmt.Errorf("tail %v is beyond the floor %v of subscription %d", t.trimmed, c.floor, c.sub)
		}
	}
	return nil
}

// check: spans lie behind begin and up to end, hold messages, are in order, and don't touch begin.
func (s spans) check(begin, end Position) error {
	for i := range s {
		e := &s[i]
		if !e.begin().follows(begin) || !e.end().follows(e.begin()) || !end.follows(e.end()) || e.After == e.Before {
			return fmt.Errorf("%d..%d, totals %v to %v, is not between %v and %v", e.From, e.Through, e.Before, e.After, begin, end)
		}
		if e.Before.Messages == begin.Totals.Messages && (i == 0 || s[i-1].Cause == e.Cause) {
			return fmt.Errorf("%d..%d touches what is before it", e.From, e.Through)
		}
		begin = e.end()
	}
	return nil
}

func (c *cursor) check() error {
	head, settled := c.end(), c.acked
	if !c.topic.head.follows(head) || c.suspension.cause != 0 && c.lostSince == 0 {
		return fmt.Errorf("it is cut off at %v, since %d, and its topic ends at %v", head, c.lostSince, c.topic.head)
	}
	for _, t := range c.dropped {
		settled = settled.Add(t)
	}
	if !head.follows(c.floor) || !c.floor.follows(c.start) || !head.Totals.Covers(c.settledTotals) {
		return fmt.Errorf("start %v, floor %v, done %v and head %v are out of order", c.start, c.floor, c.settledTotals, head)
	}
	if err := c.ranges.check(c.floor, head); err != nil {
		return fmt.Errorf("ranges: %w", err)
	}
	// The backlog counted by places, against the captured less what was counted as settled.
	backlog := head.Totals.Sub(c.floor.Totals).Sub(c.ranges.totals())
	captured := head.Totals.Sub(c.start.Totals)
	if settled.Add(backlog) != captured || backlog != c.backlog() {
		return fmt.Errorf("confirmed and given up %v and backlog %v (%v) are not what was captured, %v",
			settled, backlog, c.backlog(), captured)
	}
	if c.floor.Totals == head.Totals && c.floor.Seq != head.Seq {
		return fmt.Errorf("floor %v has nothing behind it and is not at the head %v", c.floor, head)
	}
	for i, f := range c.failed {
		if c.settled(f.seq) || f.seq > head.Seq || i > 0 && c.failed[i-1].seq >= f.seq {
			return fmt.Errorf("failed deliveries of %d are counted, which is settled or out of order", f.seq)
		}
	}
	if len(c.gap) > model.MaxGapRanges {
		return fmt.Errorf("the gap has %d ranges", len(c.gap))
	}
	for i := range c.gap {
		p := &c.gap[i]
		if p.First > p.Version || p.From > p.Through || p.Messages == 0 || i > 0 && c.gap[i-1].Version > p.First {
			return fmt.Errorf("the gap's range %d, %+v, is out of order", i, *p)
		}
	}
	for _, h := range c.holders {
		if h.Gen > c.gen {
			return fmt.Errorf("generation %d of a holder is beyond %d", h.Gen, c.gen)
		}
	}
	return nil
}

func (l *publishStream) check(last counters) error {
	if l.id > last.stream {
		return fmt.Errorf("its id is beyond the shard's counter")
	}
	for i, r := range l.refused {
		if r.Number > l.last || i > 0 && l.refused[i-1].Number >= r.Number {
			return fmt.Errorf("refused number %d is out of order or beyond %d", r.Number, l.last)
		}
	}
	return nil
}

func (d *DedupIndex) check() error {
	bytes, pages := int64(0), 0
	for _, t := range d.m.topics {
		for id, p := range t.producers {
			if p.id != id || len(p.pages) == 0 {
				return fmt.Errorf("producer %x of topic %d has %d pages and is called %x", id, t.id, len(p.pages), p.id)
			}
			for i, page := range p.pages {
				if d.pages[page.number] != page || len(page.seqs) == 0 || page.number > d.m.last.seq || i > 0 && p.pages[i-1].number >= page.number {
					return fmt.Errorf("page %d of %x is empty, unknown or out of order", page.number, id)
				}
			}
			bytes += bytesOf(p.pages)
			pages += len(p.pages)
		}
	}
	if bytes != d.bytes || pages != len(d.pages) {
		return fmt.Errorf("%d pages of %d bytes are counted as %d of %d", pages, bytes, len(d.pages), d.bytes)
	}
	return nil
}
