package storage

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// groupFile returns the name of a group's file in the log directory. Each name starts with the group's number in hexadecimal:
//
//	0000002a.list              the segment list
//	0000002a.0000000007.seg    segment 7, a file of consecutive entries
//	0000002a.tail              the tail watermark, a lower bound on how far the newest entries are synced
//	0000002a.damaged           a record of the log's corruption, if any was found
func groupFile(group uint32, suffix string) string { return fmt.Sprintf("%08x.%s", group, suffix) }

// parseGroupFile is the inverse of groupFile.
func parseGroupFile(name string) (group uint32, suffix string, ok bool) {
	prefix, suffix, _ := strings.Cut(name, ".")
	n, err := strconv.ParseUint(prefix, 16, 32)
	return uint32(n), suffix, err == nil && len(prefix) == 8
}

func segmentSuffix(number uint64) string { return fmt.Sprintf("%010d%s", number, disk.SegmentSuffix) }

func (l *Log) path(suffix string) string {
	return l.s.fs.PathJoin(l.s.cfg.Dir, disk.LogDir, groupFile(l.group, suffix))
}

func (l *Log) segmentPath(number uint64) string { return l.path(segmentSuffix(number)) }

// segmentList records which segments (files of consecutive entries) a group's Raft log has, and which entries in each segment are
// valid. The list's file is replaced atomically when a segment is added or deleted, or loses its last entries. An append does not
// rewrite the file, so Open reads the last segment to find the end of the log.
//
// A segment is sealed once its file is complete and takes no more appends. It is retired once all its entries have been truncated
// from the front of the log. A retired segment stays in the list, because the state database normally does not copy message
// payloads, and may still point to them in the file.
type segmentList struct {
	first    uint64     // the first index of the log, or 0 if the log is empty
	created  uint64     // the highest segment number that has been used
	segments []*segment // Ordered by index, without overlap. Only the last segment can be unsealed.
}

func (sl *segmentList) encode(at checksumSeed) []byte {
	b := []byte{layoutVersion}
	add := func(numbers ...uint64) {
		for _, n := range numbers {
			b = binary.AppendUvarint(b, n)
		}
	}
	add(sl.first, sl.created)
	for _, g := range sl.segments {
		add(g.number, g.first, uint64(g.table))
		// The end of an unsealed segment moves with each append, so it is not stored.
		if g.sealed() {
			add(g.last+1-g.first, uint64(g.size-g.table))
		}
	}
	return at.seal(b)
}

func parseSegmentList(b []byte, at checksumSeed) (sl segmentList, err error) {
	if b, err = at.unseal(b); err != nil {
		return sl, fmt.Errorf("%w: %w", errInvalidRecord, err)
	}
	r := reader{b: b}
	if v := r.byte(); v != layoutVersion {
		return sl, fmt.Errorf("it was written by a newer version of Posthouse: it has format %d, and this version reads %d",
			v, layoutVersion)
	}
	sl.first, sl.created = r.uvarint(), r.uvarint()
	for len(r.b) > 0 && r.err == nil {
		g := &segment{number: r.uvarint(), first: r.uvarint(), table: int64(r.uvarint())}
		g.last = g.first - 1 // An unsealed segment counts as empty until segment.recover has read the file and found the last entry.
		if g.sealed() {
			g.last += r.uvarint()
			g.size = g.table + int64(r.uvarint())
		}
		sl.segments = append(sl.segments, g)
	}
	return sl, r.err
}

// search returns the position of the first segment that ends at or after index i.
func (sl *segmentList) search(i uint64) int {
	n, _ := slices.BinarySearchFunc(sl.segments, i, func(g *segment, i uint64) int { return cmp.Compare(g.last, i) })
	return n
}

// find returns a copy of the segment that holds the entry at index i, even if the entry has been truncated from the front of the
// log.
func (sl *segmentList) find(i uint64) (segment, bool) {
	if n := sl.search(i); n < len(sl.segments) && sl.segments[n].first <= i {
		return *sl.segments[n], true
	}
	return segment{}, false
}

// unsealed returns the last segment if it is not sealed, and otherwise nil.
func (sl *segmentList) unsealed() *segment {
	if n := len(sl.segments); n > 0 && !sl.segments[n-1].sealed() {
		return sl.segments[n-1]
	}
	return nil
}

// cut excludes the entries at index i and above from the list, and returns the segments that no longer have a valid entry. All
// segments with entries must be sealed.
func (sl *segmentList) cut(i uint64) (removed []*segment) {
	n := len(sl.segments)
	for n > 0 && (sl.segments[n-1].first >= i || sl.segments[n-1].empty()) {
		n--
	}
	removed = sl.segments[n:]
	sl.segments = slices.Clip(sl.segments[:n]) // A later append to sl.segments must not overwrite removed.
	if n > 0 && sl.segments[n-1].last >= i {
		// The cut falls inside this segment. Only the list changes, not the segment's file.
		g := sl.segments[n-1]
		g.last = i - 1
		if !g.retired() {
			g.offsets = g.offsets[:i+1-g.first]
		}
	}
	return removed
}

// setFirst makes i the first index of the log, and retires the sealed segments that end before i, which frees their in-memory
// entry offsets. If i is 0, the log is empty and all sealed segments are retired.
func (sl *segmentList) setFirst(i uint64) {
	sl.first = i
	for _, g := range sl.segments {
		if g.sealed() && (i == 0 || g.last < i) {
			g.offsets = nil
		}
	}
}

// writeList durably writes the in-memory segment list to its file, and then deletes the files of the removed segments.
func (l *Log) writeList(removed []*segment) {
	l.listMu.Lock()
	l.mu.RLock()
	b := l.list.encode(l.checksumSeed(0))
	first := l.list.first
	l.mu.RUnlock()
	disk.Point(l.s.cfg.FS, "list.before")
	l.s.fail("cannot write log", replaceFile(l.s.fs, l.s.path(disk.LogDir), groupFile(l.group, disk.SegmentList), b))
	l.listedFirst = first
	disk.Point(l.s.cfg.FS, "list.synced")
	l.listMu.Unlock() // Unlock before the slow deletions, because an append that starts a new segment needs listMu.
	for _, g := range removed {
		l.removeFile(segmentSuffix(g.number))
	}
}

// removeFile deletes a file that the log no longer needs. If the deletion fails or is undone by a crash, the next Open deletes
// the file.
func (l *Log) removeFile(suffix string) {
	if err := l.s.fs.Remove(l.path(suffix)); err != nil && !isNotExist(err) {
		l.s.cfg.Logger.Warn("cannot delete an obsolete log file", "file", l.path(suffix), errAttr(err))
	}
}
