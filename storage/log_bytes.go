package storage

import "sort"

// Bytes returns the uncompressed size of the log's entries. It does not block.
func (l *Log) Bytes() int64 {
	b := l.snapshot()
	return int64(b.cum - b.before)
}

// BytesAfter returns the size of the entries after index i. It reads one entry.
func (l *Log) BytesAfter(i uint64) (int64, error) {
	leave, err := l.s.enter()
	if err != nil {
		return 0, err
	}
	defer leave()
	return l.bytesAfter(i)
}

func (l *Log) bytesAfter(i uint64) (int64, error) {
	b := l.snapshot()
	switch {
	case b.empty() || i >= b.last:
		return 0, nil
	case i < b.first:
		return int64(b.cum - b.before), nil
	}
	e, err := l.seek(i, parseEntryMeta)
	if err != nil {
		return 0, err
	}
	return int64(b.cum - min(e.cum, b.cum)), nil // the tail may have been replaced concurrently
}

// EntriesWithin returns how many entries at the end of the log fit in the given size. It does a binary search on disk.
func (l *Log) EntriesWithin(bytes int64) (uint64, error) {
	leave, err := l.s.enter()
	if err != nil {
		return 0, err
	}
	defer leave()
	b := l.snapshot()
	if b.empty() {
		return 0, nil
	}
	var searchErr error
	n := sort.Search(int(b.last-b.first)+1, func(n int) bool { // the first n for which n+1 entries do not fit
		after, err := l.bytesAfter(b.last - uint64(n) - 1)
		if err != nil {
			searchErr = err
		}
		return after > bytes
	})
	return uint64(n), searchErr
}
