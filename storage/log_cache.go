package storage

import "unsafe"

// recentEntries caches a contiguous suffix of a log, up to a size in bytes. Log.mu guards it.
type recentEntries struct {
	limit   int64
	bytes   int64
	entries []Entry // entries[skip:] are valid
	skip    int
}

// cachedSize returns the bytes of memory that a cached entry takes. For a small entry, most of that memory is the entry's slot in
// recentEntries.entries. The slot counts twice, because up to half of the slots are unused; see dropFirst.
func cachedSize(e *Entry) int64 { return int64(entrySize(e)) + 2*int64(unsafe.Sizeof(*e)) }

func (c *recentEntries) get(i uint64) (Entry, bool) { return entryAt(c.entries[c.skip:], i) }

// entryAt returns the entry with index i, if entries contains that index. The indexes in entries must be contiguous.
func entryAt(entries []Entry, i uint64) (Entry, bool) {
	if len(entries) == 0 || i < entries[0].Index || i > entries[len(entries)-1].Index {
		return Entry{}, false
	}
	return entries[i-entries[0].Index], true
}

// add appends e and takes ownership of e's bytes. The oldest entries are evicted until the cache is within c.limit.
func (c *recentEntries) add(e Entry) {
	c.entries = append(c.entries, e)
	c.bytes += cachedSize(&e)
	for c.bytes > c.limit {
		c.dropFirst()
	}
}

func (c *recentEntries) dropFirst() {
	e := &c.entries[c.skip]
	c.bytes -= cachedSize(e)
	*e = Entry{}
	c.skip++
	if c.skip == len(c.entries) {
		c.entries = c.entries[:0]
		c.skip = 0
	} else if c.skip > 256 && c.skip > len(c.entries)/2 {
		// Compact the slice only when more than half is unused, which keeps the amortized cost per entry constant.
		n := copy(c.entries, c.entries[c.skip:])
		clear(c.entries[n:])
		c.entries = c.entries[:n]
		c.skip = 0
	}
}

// truncateFrom removes the entries from index i on.
func (c *recentEntries) truncateFrom(i uint64) {
	for n := len(c.entries); n > c.skip && c.entries[n-1].Index >= i; n = len(c.entries) {
		c.bytes -= cachedSize(&c.entries[n-1])
		c.entries[n-1] = Entry{}
		c.entries = c.entries[:n-1]
	}
}

func (c *recentEntries) truncateBefore(i uint64) {
	for len(c.entries) > c.skip && c.entries[c.skip].Index < i {
		c.dropFirst()
	}
}
