package storage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// format is the Pebble format version of both databases. Raise it only when every node of a cluster can read it.
const format = pebble.FormatNewest

const (
	// Moving only the log directory is not enough, because the log also holds the node's Raft membership.
	remedyLog   = "make a backup, then " + remedyNewReplica
	remedyState = "make a backup, then move the state directory away and start again; " +
		"the node fetches the state from the other replicas (a single node must be restored from a backup)"
)

// The maximum number of memtables of each database. The state needs a third because it has no write-ahead log, and a
// write stall would block its Raft group.
const (
	logMemtables   = 2
	stateMemtables = 3
)

// Pebble compacts L0 when it reaches about l0TargetBytes. The threshold is in tables, and each flush adds one, so it is
// higher for small memtables. It is capped because a compaction holds one block of every table in memory, and a block
// can be an entry of 1 MiB.
const (
	l0TargetBytes = 64 << 20
	minL0Tables   = 4 // overlapping tables
	maxL0Tables   = 8
)

// otherFiles is the share of Config.OpenFiles for files outside the two databases.
const otherFiles = 20

// MemoryBudget returns the maximum memory in bytes that the block cache and the memtables can use. It excludes the
// EntryCache of each group.
func (s *Store) MemoryBudget() int64 {
	// Pebble may keep one more memtable for reuse.
	return s.cfg.Cache + (logMemtables+1)*s.cfg.LogMemory + (stateMemtables+1)*s.cfg.StateMemory
}

// databaseOptions returns the options that both databases share. Each caller also sets FlushDelayDeleteRange, which
// bounds how long a range deletion stays in memory before its space can be reclaimed.
func (s *Store) databaseOptions(dir string, memtable int64) *pebble.Options {
	tables := int(min(max(min(l0TargetBytes, s.volume/32)/memtable, minL0Tables), maxL0Tables))
	o := &pebble.Options{
		MemTableSize:          uint64(memtable),
		L0CompactionThreshold: tables,
		L0StopWritesThreshold: 3 * tables,
		LBaseMaxBytes:         min(l0TargetBytes, s.volume/32), // merging the first level needs room for a copy of the next
		FS:                    s.fs,
		Cache:                 s.cache,
		FormatMajorVersion:    format,
		Logger:                databaseLogger{s: s, name: dir},
		EventListener:         s.listener(dir),
		MaxOpenFiles:          (s.cfg.OpenFiles - otherFiles) / 2,
		ErrorIfNotExists:      true,
	}
	o.Experimental.FileCacheShards = 2
	// An import must be durable when the ingestion returns, not queued behind memtables that have no write-ahead log.
	o.Experimental.DisableIngestAsFlushable = func() bool { return true }
	for i := range o.Levels {
		o.Levels[i].BlockSize = 16 << 10
		// These are Pebble's defaults unless the volume is small. A compaction rewrites up to 25 tables' worth of data
		// and needs room for the copy, which has to fit into FullSpace.
		o.TargetFileSizes[i] = min(2<<20<<i, max(s.volume/256, 64<<10))
	}
	return o
}

func (s *Store) logOptions() *pebble.Options {
	o := s.databaseOptions(disk.LogDir, s.cfg.LogMemory)
	o.MemTableStopWritesThreshold = logMemtables
	o.FlushDelayDeleteRange = 10 * time.Second // with a delay, many entries are deleted before they are flushed
	for i := range o.Levels {
		// Entries are short-lived, so speed matters more than size.
		o.Levels[i].Compression = func() *sstable.CompressionProfile { return sstable.NoCompression }
	}
	return o
}

func (s *Store) stateOptions() *pebble.Options {
	o := s.databaseOptions(disk.StateDir, s.cfg.StateMemory)
	o.MemTableStopWritesThreshold = stateMemtables
	o.FlushDelayDeleteRange = 2 * time.Second
	o.DisableWAL = true
	for i := range o.Levels {
		o.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
	}
	return o
}

// createDatabase creates a database under a temporary name, closes it and renames it. Pebble starts the first
// write-ahead log before it raises the format version, so that log lacks the sync offsets that distinguish damage from
// a torn write. It must never be used.
func (s *Store) createDatabase(name string, o *pebble.Options) error {
	final, tmp := s.path(name), s.path(name+disk.Temporary)
	if err := s.fs.RemoveAll(tmp); err != nil && !isNotExist(err) {
		return err
	}
	o.ErrorIfNotExists = false
	o.ErrorIfExists = true
	db, err := openDatabase(tmp, o)
	if err != nil {
		return fmt.Errorf("create %s: %w", final, err)
	}
	if err := db.Close(); err != nil {
		return fmt.Errorf("create %s: %w", final, err)
	}
	disk.Point(s.cfg.FS, "create."+name)
	if err := s.fs.Rename(tmp, final); err != nil {
		return err
	}
	return syncDir(s.fs, s.cfg.Dir)
}

// openDatabase opens a database. It converts a panic to an error, because damaged files can cause one.
func openDatabase(dir string, o *pebble.Options) (db *pebble.DB, err error) {
	defer func() {
		if r := recover(); r != nil {
			db, err = nil, fmt.Errorf("%w: %v", pebble.ErrCorruption, r)
		}
	}()
	return pebble.Open(dir, o)
}

// openChecked verifies and opens a database, or recreates it if an operator has moved it away. It reports damage as a
// *CorruptError with the given remedy.
func (s *Store) openChecked(name, remedy string, options func() *pebble.Options) (*pebble.DB, error) {
	dir := s.path(name)
	found, err := exists(s.fs, dir)
	if err != nil {
		return nil, err
	}
	if !found {
		s.cfg.Logger.Warn("database is missing; creating an empty one, to be filled from the other replicas", "dir", dir)
		if err := s.resetWatermarks(name); err != nil {
			return nil, err
		}
		if err := s.createDatabase(name, options()); err != nil {
			return nil, err
		}
	} else if err := s.checkDamageRecord(dir, remedy); err != nil {
		return nil, err
	} else if m, ok := s.watermarks.last.manifests[name]; ok {
		if err := verifyManifest(s.fs, dir, m); IsDenied(err) {
			return nil, err
		} else if err != nil {
			return nil, &CorruptError{Path: dir, Remedy: remedy, Err: err}
		}
	}
	if err := checkFormat(s.fs, dir); err != nil {
		return nil, err
	}
	db, err := openDatabase(dir, options())
	var errno syscall.Errno
	switch {
	case err == nil:
		return db, nil
	case errors.As(err, &errno) && errno != syscall.ENOENT:
		// An operating system error does not imply damage.
		return nil, fmt.Errorf("open %s: %w", dir, err)
	}
	path := dir
	if suspect := s.fs.suspect(); s.fs.PathDir(suspect) == dir && pebble.IsCorruptionError(err) {
		path = suspect
	}
	return nil, &CorruptError{Path: path, Remedy: remedy, Err: err}
}

// checkFormat rejects a database from a newer version. Its files are intact, so it must not be reported as damaged.
func checkFormat(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		suffix, ok := strings.CutPrefix(name, "marker.format-version.")
		if !ok {
			continue
		}
		_, value, _ := strings.Cut(suffix, ".")
		if n, err := strconv.ParseUint(value, 10, 64); err == nil && pebble.FormatMajorVersion(n) > format {
			return fmt.Errorf("%s was written by a newer version of Posthouse: it has format %d, and this version reads up to %d",
				dir, n, format)
		}
	}
	return nil
}

// resetWatermarks removes the watermarks of a missing database's manifest and, for the state database, of the applied
// indexes. The watermarks of the logs remain, so that a group can detect that its log was lost.
func (s *Store) resetWatermarks(name string) error {
	return s.watermarks.update(func(before watermarkSet) (watermarkSet, error) {
		next := watermarkSet{groups: maps.Clone(before.groups), manifests: maps.Clone(before.manifests)}
		delete(next.manifests, name)
		if name == disk.StateDir {
			for g, m := range next.groups {
				m.applied = 0
				next.groups[g] = m
			}
		}
		return next, nil
	})
}

// databaseLogger adapts Pebble's logger to slog. Informational messages are logged at debug level.
type databaseLogger struct {
	s    *Store
	name string
}

func (l databaseLogger) Infof(format string, args ...any) {
	if log := l.s.cfg.Logger; log.Enabled(context.Background(), slog.LevelDebug) {
		log.Debug("pebble", "db", l.name, "message", fmt.Sprintf(format, args...))
	}
}

func (l databaseLogger) Errorf(format string, args ...any) {
	l.s.cfg.Logger.Error("pebble", "db", l.name, "message", fmt.Sprintf(format, args...))
}

// Fatalf never returns, because Pebble would continue and report the failed write as successful.
func (l databaseLogger) Fatalf(format string, args ...any) {
	err := error(databaseError{text: fmt.Sprintf(format, args...)})
	for _, arg := range args {
		if cause, ok := arg.(error); ok {
			err = databaseError{text: err.Error(), cause: cause}
		}
	}
	l.s.fatal("database "+l.name+" failed", err)
}

// databaseError is a fatal message from Pebble, with the cause that its format string does not wrap.
type databaseError struct {
	text  string
	cause error
}

func (e databaseError) Error() string { return e.text }
func (e databaseError) Unwrap() error { return e.cause }

// listener returns a database's event handlers. Pebble calls them with locks held, so they must not block or call it.
func (s *Store) listener(name string) *pebble.EventListener {
	m := s.metrics
	return &pebble.EventListener{
		BackgroundError: func(err error) { s.backgroundError(name, err) },
		DataCorruption: func(info pebble.DataCorruptionInfo) {
			s.corrupt(&CorruptError{Path: info.Path, Remedy: s.remedy(name), Err: info.Details})
		},
		FlushEnd: func(info pebble.FlushInfo) {
			if info.Err == nil {
				m.flushes.WithLabelValues(name).Inc()
				s.dirty.Store(true)
			}
		},
		WriteStallBegin: func(info pebble.WriteStallBeginInfo) {
			m.stalls.WithLabelValues(name).Inc()
			s.cfg.Logger.Debug("write stall", "db", name, "reason", info.Reason)
		},
		ManifestCreated: func(pebble.ManifestCreateInfo) { s.dirty.Store(true) },
	}
}

// backgroundError handles a failed flush or compaction. Pebble retries one that was canceled or ran out of space; guard
// makes the retry wait for space. Any other error is fatal, because it will not go away and Pebble would retry in a
// tight loop.
func (s *Store) backgroundError(name string, err error) {
	switch {
	case errors.Is(err, pebble.ErrCancelledCompaction): // State.replace excised part of its range
		s.cfg.Logger.Debug("flush or compaction was canceled; retrying", "db", name)
	case isNoSpace(err):
		s.cfg.Logger.Warn("flush or compaction ran out of disk space; retrying", "db", name, errAttr(err))
	case pebble.IsCorruptionError(err):
		s.corrupt(&CorruptError{Path: s.path(name), Remedy: s.remedy(name), Err: err})
	default:
		s.fatal("flush or compaction of "+name+" failed", err)
	}
}

// corrupt terminates the process or, during Open, makes Open fail.
func (s *Store) corrupt(c *CorruptError) {
	if !s.fs.armed.Load() {
		s.openErr.CompareAndSwap(nil, c)
		return
	}
	s.fatal("corrupt data", c)
}

func (s *Store) remedy(name string) string {
	if name == disk.LogDir {
		return remedyLog
	}
	return remedyState
}
