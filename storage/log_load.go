package storage

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// loadLogs reads and verifies every log, because a damaged entry must be found before the replica votes.
//
// A log is a series of segment files. A segment is retired once all of its entries have been truncated from the log, and then
// remains only for its message payloads. loadLogs checks only the size of a retired segment, and leaves the contents to the
// background check in scrub.go.
func (s *Store) loadLogs() error {
	if err := s.makeDirectory(s.path(disk.LogDir)); err != nil {
		return err
	}
	names, err := s.fs.List(s.path(disk.LogDir))
	if err != nil {
		return err
	}
	files := make(map[uint32]map[string]bool) // the suffixes of each group's files
	add := func(group uint32) map[string]bool {
		if files[group] == nil {
			files[group] = make(map[string]bool)
		}
		return files[group]
	}
	for _, name := range names {
		if group, suffix, ok := parseGroupFile(name); ok {
			add(group)[suffix] = true
		}
	}
	// Also load the groups that appear only in the watermarks (the record of what was synced) or in the votes file. Otherwise the
	// loss of all of a group's files would go undetected.
	for group := range s.watermarks.last.groups {
		add(group)
	}
	for group := range s.votes.groups {
		add(group)
	}
	for group := range files {
		if err := s.Log(group).load(files[group]); err != nil {
			return err
		}
	}
	// An earlier process may have been killed before syncing the directory.
	return syncDir(s.fs, s.path(disk.LogDir))
}

// load reads a log whose files have the given suffixes. The files of a damaged log are not changed, because they may be the best
// remaining copy.
//
// To detect lost data, load compares what the replica has now (the segments, and the term and vote in the votes file) with the
// watermark, a separate record of what the replica had synced. For example, a log that ends at entry 90 with a watermark at entry
// 100 of the same term has lost 10 synced entries. In such a case load sets l.damage and returns nil, so that the node still
// starts and can reset the replica with Reseed. Each Reseed increments the log's generation, a counter that is stored in both the
// votes file and the watermark.
func (l *Log) load(files map[string]bool) error {
	l.hard = l.s.votes.groups[l.group]
	damage := &DamagedError{Group: l.group}
	if path, err := l.loadSegments(files); isDamage(err) {
		damage.Path = path
		damage.Err = err
		// Make the log appear empty, but keep list.created, because segment numbers are never reused.
		l.list = segmentList{created: l.list.created}
		l.last = 0
		l.lastTerm = 0
	} else if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	l.listedFirst = l.list.first
	l.watermarkLimit = watermark{generation: l.hard.generation, index: l.last, term: l.lastTerm}
	m := l.s.watermarks.last.groups[l.group]
	onlyGeneration := m == (watermark{generation: m.generation, applied: m.applied}) // m has no entry and no term
	switch {
	case m.generation < l.hard.generation:
		// The watermark is from before a Reseed, and says nothing about this log. That happens if the watermark file, which holds
		// two versions of its content, has lost the newer version. Use the log's present end instead.
		m = l.watermarkLimit
	case m.generation > l.hard.generation && onlyGeneration:
		// A crash has interrupted Reseed, which first writes an empty watermark with the new generation, and updates the votes
		// file last. Finish the Reseed. Any damage in the segments does not matter, because they are discarded.
		l.watermarkLimit = watermark{generation: m.generation}
		return l.startGeneration(m.generation, false)
	case damage.Err == nil:
		// The files are readable, but the log may have lost entries at its end, because damage there looks like a harmless write
		// that a crash has torn. So check that the log reaches the last entry that is known to be synced. The tail watermark
		// (raiseToTail) may know of a later entry than m does.
		m = l.raiseToTail(m)
		damage.Path, damage.Err = l.checkWatermark(m)
	}
	if damage.Err != nil {
		l.damage = damage
		// Keep the old watermark, so that the next Open finds the damage again. Take the generation from the watermark too,
		// because the votes file may have been lost.
		l.watermarkLimit = m
		l.hard.generation = m.generation
		l.s.cfg.Logger.Error("log is damaged; this replica must not vote", "group", l.group, errAttr(damage))
		return nil
	}
	// Remove the files that the segment list does not name. Such files remain after a crash while a segment was being added or
	// deleted. First take the files that must stay out of the map.
	delete(files, disk.SegmentList)
	delete(files, disk.Tail)
	delete(files, disk.Damaged)
	for _, g := range l.list.segments {
		delete(files, segmentSuffix(g.number))
	}
	for suffix := range files {
		l.removeFile(suffix)
	}
	return nil
}

// loadSegments reads the segment list and the segments. On an error, path names the affected file.
func (l *Log) loadSegments(files map[string]bool) (path string, err error) {
	var intactFrom uint64
	if files[disk.Damaged] {
		if intactFrom, path, err = l.loadDamageRecord(); err != nil {
			return path, err
		}
	}
	path = l.path(disk.SegmentList)
	b, err := readFile(l.s.fs, path)
	if isNotExist(err) {
		// The first segment is created before the list, so a crash can leave segment 1 without a list. If that segment had
		// entries, the watermarks reveal the loss.
		for suffix := range files {
			// Any later segment proves that a list existed, so the missing list is damage.
			if strings.HasSuffix(suffix, disk.SegmentSuffix) && suffix != segmentSuffix(1) {
				return path, err
			}
		}
		return "", nil
	}
	if err == nil {
		l.list, err = parseSegmentList(b, l.checksumSeed(0))
	}
	if err != nil {
		return path, err
	}
	if l.list.first != 0 {
		// An earlier run may have recorded damage in a retired segment. intactFrom is then the index from which the log is
		// intact; without such a record it is 0. The segment list on disk may predate the truncation that retired the segment.
		// Repeat that truncation, so that the damaged segment does not become part of the log again.
		l.list.first = max(l.list.first, intactFrom)
	}
	for _, g := range l.list.segments {
		if err := l.loadSegment(g); err != nil {
			return l.segmentPath(g.number), err
		}
		l.last = g.last
	}
	if l.list.first == 0 || l.list.first > l.last {
		// The log is empty, because all entries were truncated or the first append did not complete.
		l.last = 0
		l.lastTerm = 0
		l.list.setFirst(0)
	}
	return "", nil
}

// loadSegment verifies a segment of the list, sets g.offsets, and updates l.lastTerm. For an unsealed segment, which was still
// open for appends, loadSegment also finds the last entry. For a retired segment, only the file's size is checked.
func (l *Log) loadSegment(g *segment) error {
	path := l.segmentPath(g.number)
	info, err := l.s.fs.Stat(path)
	switch {
	case isNotExist(err) && !g.sealed(): // a crash lost the directory entry of a new segment
		g.offsets = []uint32{uint32(len(segmentMagic))}
		return nil
	case err != nil:
		return err
	case info.Size() < g.size:
		return fmt.Errorf("%w: the file has %d bytes instead of %d", errInvalidRecord, info.Size(), g.size)
	case g.sealed() && (l.list.first == 0 || g.last < l.list.first):
		// The segment is retired. Reading retired segments would make the startup time depend on the backlog.
		return nil
	}
	f, err := l.s.fs.Open(path)
	if err != nil {
		return err
	}
	var term uint64
	if g.sealed() {
		g.offsets, term, err = g.verify(f, l.checksumSeed(g.number))
	} else if term, err = g.recover(f, l.checksumSeed(g.number), info.Size()); err == nil {
		err = f.SyncData() // a killed process may have written entries without syncing them
	}
	l.lastTerm = cmp.Or(term, l.lastTerm) // an empty segment has no term
	return errors.Join(err, f.Close())
}

// checkWatermark returns an error and the affected file if the log's entries, term or generation are below m.
func (l *Log) checkWatermark(m watermark) (path string, err error) {
	switch {
	case m.exceeds(l.last, l.lastTerm):
		path = l.s.path(disk.LogDir)
		if g := l.list.unsealed(); g != nil {
			path = l.segmentPath(g.number)
		}
		return path, fmt.Errorf("it was synced up to entry %d of term %d, but now ends at entry %d of term %d",
			m.index, m.term, l.last, l.lastTerm)
	case l.hard.term < m.current || l.hard.generation != m.generation:
		// The votes file is lost or outdated, so the replica could vote twice in one term.
		return l.s.path(disk.Votes), fmt.Errorf("it had reached term %d in generation %d, but is now at term %d in generation %d",
			m.current, m.generation, l.hard.term, l.hard.generation)
	}
	return "", nil
}
