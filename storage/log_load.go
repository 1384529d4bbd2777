package storage

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// loadLogs reads and verifies every log. A damaged entry in the middle of a log must be found before the replica votes.
// Of the retired segments, which hold the backlog, it checks only the size and leaves the rest to the scrub.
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
	// An earlier process may have been killed before it synced the directory.
	return syncDir(s.fs, s.path(disk.LogDir))
}

// load reads a log whose files have the given suffixes. It changes no file of a damaged log, which may be the best
// remaining copy.
func (l *Log) load(files map[string]bool) error {
	l.hard = l.s.votes.groups[l.group]
	damage := &DamagedError{Group: l.group}
	if path, err := l.loadSegments(files); isDamage(err) {
		damage.Path, damage.Err = path, err
		l.list, l.last, l.lastTerm = segmentList{created: l.list.created}, 0, 0
	} else if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	l.listedFirst = l.list.first
	l.watermarkLimit = watermark{generation: l.hard.generation, index: l.last, term: l.lastTerm}
	m := l.s.watermarks.last.groups[l.group]
	switch {
	case m.generation < l.hard.generation: // the newer watermark slot was lost, and m is from an earlier generation
		m = l.watermarkLimit
	case m.generation > l.hard.generation && m == (watermark{generation: m.generation, applied: m.applied}):
		l.watermarkLimit = watermark{generation: m.generation}
		return l.startGeneration(m.generation) // finish a Reseed that a crash interrupted
	case damage.Err == nil:
		m = l.raiseToTail(m)
		damage.Path, damage.Err = l.checkWatermark(m)
	}
	if damage.Err != nil {
		l.damage, l.watermarkLimit, l.hard.generation = damage, m, m.generation
		l.s.cfg.Logger.Error("log is damaged; this replica must not vote", "group", l.group, errAttr(damage))
		return nil
	}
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

// loadSegments reads the segment list and the segments. With an error it returns the path of the file.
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
		// The first segment is created before the list. If it had entries, the watermarks reveal that.
		for suffix := range files {
			if strings.HasSuffix(suffix, disk.SegmentSuffix) && suffix != segmentSuffix(1) {
				return path, err
			}
		}
		return "", nil
	}
	if err == nil {
		l.list, err = parseSegmentList(b)
	}
	if err != nil {
		return path, err
	}
	if l.list.first != 0 {
		l.list.first = max(l.list.first, intactFrom)
	}
	for _, g := range l.list.segments {
		if err := l.loadSegment(g); err != nil {
			return l.segmentPath(g.number), err
		}
		l.last = g.last
	}
	if l.list.first == 0 || l.list.first > l.last {
		l.last, l.lastTerm = 0, 0
		l.list.setFirst(0)
	}
	return "", nil
}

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
		return nil
	}
	f, err := l.s.fs.Open(path)
	if err != nil {
		return err
	}
	var term uint64
	if g.sealed() {
		g.offsets, term, err = g.verify(f)
	} else if term, err = g.recover(f, info.Size()); err == nil {
		err = f.SyncData() // a killed process may have written entries without syncing them
	}
	l.lastTerm = cmp.Or(term, l.lastTerm)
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
		return l.s.path(disk.Votes), fmt.Errorf("it had reached term %d in generation %d, but is now at term %d in generation %d",
			m.current, m.generation, l.hard.term, l.hard.generation)
	}
	return "", nil
}
