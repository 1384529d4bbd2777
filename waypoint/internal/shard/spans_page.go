package shard

import (
	"cmp"
	"slices"
)

// This file stores sets of message ranges (type spans) on disk. A cursor has such a set for the messages that it has acknowledged
// or dropped out of order. A feed (a log of messages) has one for its holes, the ranges deleted from the middle of the log.
//
// Ranges can be numerous. If a consumer acknowledges every second message, each acknowledgement adds a range, and deleting the
// message later adds a hole. A separate key for each range would cost more than the delivery itself, in the memtable and in every
// compaction. So neighboring ranges share one record, called a page. A page takes about 100 bytes, so rewriting the page for a
// single acknowledgement is still cheap.

// spanPageSeqs is the number of seqs (message sequence numbers) that one page covers. The value is part of the storage format.
//
// A range belongs to the page that contains Range.From: the range 65-200 is in the page for seqs 60 to 89.
const spanPageSeqs = 30

// spanPage identifies a page of a set of spans.
type spanPage struct {
	spans *spans
	kind  keyKind
	owner uint64 // the first number of the key: a subscription ID or a feed ID
	first uint64 // the second number of the key: the lowest seq of the page
}

// restore loads a page from disk into s, and returns the page's last range. first is the page's lowest seq (spanPage.first), and
// value is the encoded record.
func (s *spans) restore(first uint64, value []byte) (Range, error) {
	record := spanRecord{first: first}
	if err := record.decode(value); err != nil {
		return Range{}, err
	}
	for _, r := range record.ranges {
		s.set(r.From, r)
		s.totals = s.totals.Add(r.Totals())
	}
	return record.ranges[len(record.ranges)-1], nil
}

// spanWriter changes a set of spans in memory, and marks the pages that change as dirty.
type spanWriter struct {
	*spans
	ac    *applyContext
	kind  keyKind
	owner uint64 // the first number of the pages' keys: a subscription ID or a feed ID
}

func (ac *applyContext) rangesOf(c *cursor) spanWriter {
	return spanWriter{&c.ranges, ac, keyRange, c.sub}
}

func (ac *applyContext) holesOf(t *feed) spanWriter {
	return spanWriter{&t.holes, ac, keyHole, t.id}
}

// add inserts r, and returns r merged with any adjacent ranges. r must not overlap the set, which spans.subtract ensures for the
// ranges that it returns.
func (w spanWriter) add(r Range) Range {
	w.totals = w.totals.Add(r.Totals())
	previous, hasPrevious := w.atOrBefore(r.From)
	next, hasNext := w.atOrAfter(r.From)
	if hasPrevious && previous.After.Messages == r.Before.Messages {
		// No message lies between previous and r, so merge them. The merged range starts at previous.From, so w.set below
		// overwrites previous, and the set needs no more memory.
		r.From = previous.From
		r.Before = previous.Before
	} else {
		w.ac.m.trackedBytes.Add(spanBytes)
	}
	if hasNext && next.Before.Messages == r.After.Messages {
		r.Through = next.Through
		r.After = next.After
		w.remove(next.From)
	}
	w.set(r.From, r)
	w.touch(r.From)
	return r
}

// absorb advances pos, such as a cursor's floor, over the set's first range if no message lies between pos and that range. It
// removes the range and returns the range's end: a floor at 11 absorbs the range 12-15, and becomes 15. If there is no such
// range, absorb returns pos.
func (w spanWriter) absorb(pos Position) Position {
	first, ok := w.atOrAfter(0)
	if !ok || first.Before.Messages != pos.Totals.Messages {
		return pos
	}
	w.totals = w.totals.Sub(first.Totals())
	w.remove(first.From)
	return first.end()
}

func (w spanWriter) remove(from uint64) {
	w.delete(from)
	w.touch(from)
	w.ac.m.trackedBytes.Add(-spanBytes)
}

func (w spanWriter) clear() {
	// An empty set needs no deletion here. Pages may still be in storage if the current command has emptied the set, but these
	// pages are marked as dirty, so writeSpanPages deletes them.
	if w.len() == 0 {
		return
	}
	w.ac.deleteAll(w.kind, w.owner)
	w.ac.m.trackedBytes.Add(-w.heapBytes())
	*w.spans = spans{}
}

// touch marks the page that covers the seq from as dirty. from is the Range.From of a range that was added, changed or removed.
func (w spanWriter) touch(from uint64) {
	page := spanPage{w.spans, w.kind, w.owner, from - from%spanPageSeqs}
	// Consecutive changes usually hit the same page, so do not list a page twice in a row. writeSpanPages removes any remaining
	// duplicates from the list.
	if n := len(w.ac.spanPages); n == 0 || w.ac.spanPages[n-1] != page {
		w.ac.spanPages = append(w.ac.spanPages, page)
	}
}

// writeSpanPages writes each dirty page once.
func (ac *applyContext) writeSpanPages() {
	slices.SortFunc(ac.spanPages, func(a, b spanPage) int {
		return cmp.Or(cmp.Compare(a.kind, b.kind), cmp.Compare(a.owner, b.owner), cmp.Compare(a.first, b.first))
	})
	each(slices.Compact(ac.spanPages), ac.writeSpanPage)
	clear(ac.spanPages)
	ac.spanPages = ac.spanPages[:0]
}

func (ac *applyContext) writeSpanPage(page spanPage) {
	ranges := ac.pieces[:0]
	for r := range page.spans.from(page.first) {
		if r.From-page.first >= spanPageSeqs {
			break
		}
		ranges = append(ranges, r)
	}
	ac.pieces = ranges
	if len(ranges) == 0 {
		ac.delete(page.kind, page.owner, page.first)
		return
	}
	record := spanRecord{first: page.first, ranges: ranges}
	ac.value = record.append(ac.value[:0])
	ac.set(ac.value, page.kind, page.owner, page.first)
}
