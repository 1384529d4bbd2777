package storage

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// loadLogs reads and verifies every log. A lost file can leave a hole in the middle of a log, which must be found
// before the replica votes. Raft is about to read the same entries anyway.
func (s *Store) loadLogs() error {
	groups, err := s.groupsInLog()
	if err != nil {
		return err
	}
	for g := range s.watermarks.last.groups {
		groups[g] = struct{}{}
	}
	for g := range s.votes.groups {
		groups[g] = struct{}{}
	}
	for g := range groups {
		l := newLog(s, g)
		if err := l.load(); err != nil {
			return err
		}
		s.logs[g] = l
	}
	for g, m := range s.watermarks.last.groups {
		if err := s.logs[g].checkWatermark(m); err != nil {
			return err
		}
	}
	return nil
}

// groupsInLog returns the groups that have keys in the log database.
func (s *Store) groupsInLog() (groups map[uint32]struct{}, err error) {
	it, err := s.logDB.NewIter(nil)
	if err != nil {
		return nil, err
	}
	groups = make(map[uint32]struct{})
	for ok := it.First(); ok; {
		group := binary.BigEndian.Uint32(it.Key())
		groups[group] = struct{}{}
		ok = it.SeekGE(logKey(group, 0xff))
	}
	return groups, errors.Join(it.Error(), it.Close())
}

// load reads and verifies a log. The tail record is authoritative: entries after it are deleted.
func (l *Log) load() error {
	corrupt := func(err error) error {
		return &CorruptError{Path: l.s.path(disk.LogDir), Remedy: remedyLog, Err: fmt.Errorf("log of group %d: %w", l.group, err)}
	}
	var b logBounds
	var head logHeadRecord
	err := errors.Join(
		l.record(logTail, func(v []byte) error { return parseFixed(v, &b.last, &b.lastTerm, &b.cum) }),
		l.record(logHead, func(v []byte) error { return parseFixed(v, &head.first, &head.before) }),
	)
	if err != nil {
		return corrupt(err)
	}
	if !b.empty() {
		if head.first == 0 || head.first > b.last {
			return corrupt(fmt.Errorf("invalid bounds: first index %d, last index %d", head.first, b.last))
		}
		b.first, b.before = head.first, head.before
		if err := l.verify(b); err != nil {
			return corrupt(err)
		}
	} else {
		head = logHeadRecord{}
	}
	if err := l.removeAbove(b.last); err != nil {
		return err
	}
	l.bounds, l.released = b, head
	l.hard = l.s.votes.groups[l.group]
	l.watermarkLimit = watermark{generation: l.hard.generation, index: b.last, term: b.lastTerm}
	return nil
}

func (l *Log) record(kind byte, parse func([]byte) error) error {
	v, closer, err := l.s.logDB.Get(logKey(l.group, kind))
	if err == pebble.ErrNotFound {
		return nil
	}
	if err != nil {
		return err
	}
	return errors.Join(parse(v), closer.Close())
}

// verify checks that all entries are present, that terms do not decrease, and that the cumulative sizes add up.
func (l *Log) verify(b logBounds) error {
	it, err := l.s.logDB.NewIter(&pebble.IterOptions{
		LowerBound: entryKey(nil, l.group, b.first), UpperBound: entryKey(nil, l.group, b.last+1),
	})
	if err != nil {
		return err
	}
	prev := storedEntry{cum: b.before}
	prev.Index = b.first - 1
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.ValueAndErr()
		if err != nil {
			return errors.Join(err, it.Close())
		}
		e, _, err := parseEntryHeader(it.Key(), value)
		switch {
		case err != nil:
		case e.Index != prev.Index+1:
			err = fmt.Errorf("entries %d to %d are missing", prev.Index+1, e.Index-1)
		case e.Term < prev.Term:
			err = fmt.Errorf("entry %d has term %d after %d", e.Index, e.Term, prev.Term)
		case e.cum != prev.cum+entryKeyLen+uint64(len(value)):
			err = fmt.Errorf("entry %d has the wrong cumulative size", e.Index)
		}
		if err != nil {
			return errors.Join(err, it.Close())
		}
		prev = e
	}
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		return err
	}
	if prev.Index != b.last || prev.Term != b.lastTerm || prev.cum != b.cum {
		return fmt.Errorf("expected the last entry to be %d of term %d, found %d of term %d",
			b.last, b.lastTerm, prev.Index, prev.Term)
	}
	return nil
}

// removeAbove deletes any entries after last.
func (l *Log) removeAbove(last uint64) error {
	it, err := l.s.logDB.NewIter(&pebble.IterOptions{
		LowerBound: entryKey(nil, l.group, last+1), UpperBound: entriesEnd(l.group),
	})
	if err != nil {
		return err
	}
	found := it.First()
	if err := errors.Join(it.Error(), it.Close()); err != nil || !found {
		return err
	}
	l.s.cfg.Logger.Warn("deleting log entries after the last index", "group", l.group, "last", last)
	return l.s.logDB.DeleteRange(entryKey(nil, l.group, last+1), entriesEnd(l.group), pebble.Sync)
}

// checkWatermark marks the log as damaged if its entries, term or generation are below m.
func (l *Log) checkWatermark(m watermark) error {
	if m.generation < l.hard.generation {
		return nil // the newer watermark slot was lost, and m is from an earlier generation
	}
	if m.generation > l.hard.generation && m == (watermark{generation: m.generation, applied: m.applied}) {
		l.startGeneration(m.generation) // finish a Reseed that a crash interrupted
		return nil
	}
	short := m.exceeds(l.bounds.last, l.bounds.lastTerm)
	if !short && l.hard.term >= m.current && l.hard.generation == m.generation {
		return nil
	}
	file := disk.LogDir
	if !short {
		file = disk.Votes
	}
	l.damage = &DamagedError{
		Path: l.s.path(file), Group: l.group, MarkIndex: m.index, MarkTerm: m.term, MarkCurrent: m.current,
		LastIndex: l.bounds.last, LastTerm: l.bounds.lastTerm, Current: l.hard.term,
	}
	l.watermarkLimit, l.hard.generation = m, m.generation
	l.s.cfg.Logger.Error("log is damaged; this replica must not vote", "group", l.group, errAttr(l.damage))
	return nil
}
