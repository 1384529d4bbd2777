package storage

import (
	"slices"
	"sort"
)

// Bytes returns the size in bytes of the log's entries on disk, including entries that are being written. It does not block.
func (l *Log) Bytes() int64 { return l.BytesAfter(0) }

// BytesAfter is like Bytes, but counts only the entries after index i.
func (l *Log) BytesAfter(i uint64) int64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.bytesAfter(i)
}

func (l *Log) bytesAfter(i uint64) (n int64) {
	if i >= l.last {
		return 0
	}
	from := max(i+1, l.list.first)
	for _, g := range l.list.segments[l.list.search(from):] {
		n += g.bytesFrom(from)
	}
	for _, e := range l.unwritten {
		if e.Index >= from {
			n += int64(entrySize(&e))
		}
	}
	return n
}

// EntriesWithin returns how many entries at the end of the log fit in the given size. It does not block.
func (l *Log) EntriesWithin(bytes int64) uint64 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if l.last == 0 {
		return 0
	}
	return uint64(sort.Search(int(l.last-l.list.first)+1, func(n int) bool { // the first n for which n+1 entries do not fit
		return l.bytesAfter(l.last-uint64(n)-1) > bytes
	}))
}

// segments returns a copy of the segment list.
func (l *Log) segments() []segment {
	l.mu.RLock()
	defer l.mu.RUnlock()
	list := slices.Grow([]segment(nil), len(l.list.segments))
	for _, g := range l.list.segments {
		list = append(list, *g)
	}
	return list
}

// segmentOf returns a copy of the segment that has the entry at index i, even if TruncateBefore has removed the entry from the
// log.
func (l *Log) segmentOf(i uint64) (segment, bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.list.find(i)
}
