package raftstore

import (
	"errors"
	"fmt"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage"
)

// Log adapts a group's log to hashicorp/raft. For a missing entry, Log must return exactly hraft.ErrLogNotFound, which Raft
// compares with ==. With a wrapped error Raft would never send a snapshot, and the follower would never catch up.
//
// The log allows no gaps between indexes, but Log deliberately does not declare that by implementing MonotonicLogStore. If it
// did, Raft would drop the whole log after installing a snapshot, even the entries beyond the snapshot, while its cached last
// index still counted them (hashicorp/raft#697). ReconcileLog truncates the log instead.
type Log struct {
	log    *storage.Log
	writes *Writes
	// firstNeeded returns the first index that a truncation after a snapshot must keep. It may be nil.
	firstNeeded func() uint64
	// fatal ends the process. It is called for a failed write, because Raft would retry the write if it got the error.
	fatal func(msg string, err error)
}

var _ hraft.LogStore = (*Log)(nil)

// NewLog returns the adapter for log. firstNeeded, if not nil, returns the first index that a truncation after a
// snapshot must keep. fatal must not return.
func NewLog(log *storage.Log, writes *Writes, firstNeeded func() uint64, fatal func(msg string, err error)) *Log {
	return &Log{log: log, writes: writes, firstNeeded: firstNeeded, fatal: fatal}
}

// FirstIndex returns the first index of the log, or 0 if the log is empty.
func (s *Log) FirstIndex() (uint64, error) { return s.log.First(), nil }

// LastIndex returns the last index of the log, or 0 if the log is empty.
func (s *Log) LastIndex() (uint64, error) { return s.log.Last(), nil }

// storageExitDelay is how long to wait before reporting a storage error. Package storage normally ends the process meanwhile,
// with a better error message.
const storageExitDelay = 5 * time.Second

// GetLog implements hraft.LogStore; see ReadEntry.
func (s *Log) GetLog(index uint64, out *hraft.Log) error { return ReadEntry(s.log, index, out) }

// ReadEntry reads the entry at index into out. It returns exactly hraft.ErrLogNotFound if the log has no such entry.
func ReadEntry(log *storage.Log, index uint64, out *hraft.Log) error {
	e, err := log.Entry(index)
	if errors.Is(err, storage.ErrNotFound) {
		return hraft.ErrLogNotFound
	}
	if err != nil {
		if !errors.Is(err, storage.ErrClosed) {
			// Raft panics on this error. Wait, so that package storage can exit with its own message first.
			time.Sleep(storageExitDelay)
		}
		return fmt.Errorf("read entry %d: %w", index, err)
	}
	*out = hraft.Log{Index: e.Index, Term: e.Term, Type: hraft.LogType(e.Type), Data: e.Data, Extensions: e.Extensions,
		AppendedAt: e.AppendedAt}
	return nil
}

// StoreLog appends one entry; see StoreLogs.
func (s *Log) StoreLog(l *hraft.Log) error { return s.StoreLogs([]*hraft.Log{l}) }

// StoreLogs appends entries and waits for the sync, except that a leader may return earlier; see writes.go. Any error but
// storage.ErrClosed is fatal.
func (s *Log) StoreLogs(logs []*hraft.Log) error {
	if len(logs) == 0 {
		return nil
	}
	entries := make([]storage.Entry, len(logs))
	for i, l := range logs {
		entries[i] = storage.Entry{Index: l.Index, Term: l.Term, Type: uint8(l.Type), Data: l.Data, Extensions: l.Extensions,
			AppendedAt: l.AppendedAt}
	}
	err := s.append(entries)
	s.check("append to the log", err)
	return err
}

func (s *Log) append(entries []storage.Entry) error {
	s.writes.begin()
	// Only commands may be synced in the background. A configuration entry takes effect at once, and may make this replica the
	// only voter. The leader could then commit the entry alone, before the entry is on disk.
	isNoCommand := func(e storage.Entry) bool { return e.Type != uint8(hraft.LogCommand) }
	if slices.ContainsFunc(entries, isNoCommand) || !s.writes.mayDefer() {
		defer s.writes.end()
		return s.log.Append(entries)
	}
	sync, err := s.log.StartAppend(entries)
	if err != nil {
		s.writes.end()
		return err
	}
	s.writes.endAfter(entries[0].Index, sync)
	return nil
}

// check ends the process if err is neither nil nor storage.ErrClosed.
func (s *Log) check(operation string, err error) {
	if err == nil || errors.Is(err, storage.ErrClosed) {
		return
	}
	// Do not wait after ErrGap, which is a caller's bug, because package storage will not exit for it.
	if !errors.Is(err, storage.ErrGap) {
		time.Sleep(storageExitDelay)
	}
	s.fatal(operation, err)
}

// DeleteRange removes the entries from low to high. Raft only removes a prefix after a snapshot, or a conflicting suffix;
// any other range is an error.
func (s *Log) DeleteRange(low, high uint64) error {
	first, last := s.log.First(), s.log.Last()
	switch {
	case last == 0 || high < first || low > last:
		return nil
	case low <= first:
		// The range is a prefix, or the whole log. When removing a prefix, keep the entries from firstNeeded on, which a follower
		// needs to catch up after a snapshot transfer.
		end := high + 1
		// Apply firstNeeded only if the range ends before the last entry. Raft always retains the last entry after a snapshot, so
		// a range that includes that entry is a conflict with the leader's log, and must be removed entirely.
		if high < last && s.firstNeeded != nil {
			end = min(end, s.firstNeeded())
		}
		err := s.log.TruncateBefore(end)
		s.check("truncate the start of the log", err)
		return err
	case high >= last:
		// A suffix that conflicts with the leader's log.
		s.writes.begin()
		err := s.log.TruncateFrom(low)
		s.writes.end()
		s.check("truncate the end of the log", err)
		return err
	}
	return fmt.Errorf("cannot delete entries %d to %d from the middle of the log (%d to %d)", low, high, first, last)
}

// ReconcileLog discards the log unless the log continues the snapshot at (index, term). hashicorp/raft would keep a conflicting
// suffix forever (hashicorp/raft#697). ReconcileLog runs after a snapshot is installed, and again at every open, in case the
// process crashed between the installation and that call. It reports whether the log extended past the snapshot, in which case
// Raft's cached last index may be wrong.
//
// The snapshot must already be durable, because ReconcileLog may discard acknowledged entries.
func ReconcileLog(log *storage.Log, index, term uint64) (past bool, err error) {
	first, last := log.First(), log.Last()
	past = last > index
	switch {
	case last == 0:
		return false, nil
	case first > index:
		// The log starts after the snapshot, so the entries were appended after this or a newer snapshot, and are kept. The
		// caller checks for a gap between the snapshot and the log.
		return past, nil
	case last >= index:
		// The log contains the snapshot's index. If the terms match there, so do all earlier entries.
		e, err := log.Entry(index)
		if err != nil {
			return past, fmt.Errorf("compare the log with the snapshot at %d: %w", index, err)
		}
		if e.Term == term {
			return past, nil
		}
	}
	// The log ends before the snapshot, or has another term at the snapshot's index.
	if err := log.TruncateFrom(first); err != nil {
		return past, fmt.Errorf("discard the log that conflicts with the snapshot at %d: %w", index, err)
	}
	return past, nil
}
