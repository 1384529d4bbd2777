package storage

import (
	"context"
	"errors"
	"fmt"
	iofs "io/fs"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"golang.org/x/time/rate"
)

// Open opens a data directory, and initializes the directory if it is empty. Open verifies every Raft log, which can take a
// while. It does not read the retired segments: the files that have left the log, but still hold stored messages.
//
// On a full disk, Open logs the problem and waits for space until ctx is done. If ctx ends first, the directory stays locked
// until space appears or the process exits. Open returns a *CorruptError for damaged files, ErrLocked for a directory in use, and
// ErrIdentity for a directory that belongs to another node.
func Open(ctx context.Context, cfg Config) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("storage: %w", err)
	}
	volume := cfg.volumeSize()
	cfg = cfg.fitVolume(volume).withDefaults()
	if cfg.DryRun {
		var err error
		if cfg.FS, err = disk.Overlay(cfg.FS, cfg.Dir); err != nil {
			return nil, fmt.Errorf("open storage: %w", err)
		}
		// A dry run keeps written files in memory, so do not create the reserve file, whose only purpose is to occupy disk space.
		cfg.Reserve = -1
	}
	s := newStore(cfg, volume)
	// A write to a full or failed disk cannot be interrupted, so another goroutine does the work. If Open stops waiting, that
	// goroutine closes the Store. The result goes through an unbuffered channel, so exactly one of the two ends up owning the
	// Store.
	opened := make(chan error)
	abandoned := make(chan struct{})
	go func() {
		err := s.open()
		if c := s.openErr.Load(); c != nil {
			err = c // Pebble reported corruption, which is the likely cause of any error from open
		}
		if err != nil {
			s.releaseAll()
		}
		select {
		case opened <- err:
		case <-abandoned:
			if err == nil {
				s.cfg.Logger.Info("storage opened after the caller stopped waiting; closing it", errAttr(s.Close()))
			}
		}
	}()
	select {
	case err := <-opened:
		if err != nil {
			return nil, fmt.Errorf("open storage: %w", err)
		}
		return s, nil
	case <-s.failed:
		close(abandoned)
		return nil, fmt.Errorf("open storage: %w", s.Err())
	case <-ctx.Done():
		close(abandoned)
		if s.Space().Waiting {
			return nil, fmt.Errorf("open storage: %s: disk is full: %w", cfg.Dir, context.Cause(ctx))
		}
		return nil, fmt.Errorf("open storage: %w", context.Cause(ctx))
	}
}

func newStore(cfg Config, volume int64) *Store {
	s := &Store{
		cfg:     cfg,
		volume:  volume,
		metrics: newMetrics(),
		failed:  make(chan struct{}),
		dirty:   make(chan struct{}, 1),
		slow:    make(chan vfs.DiskSlowInfo, 16),
		logs:    make(map[uint32]*Log),
		states:  make(map[uint32]*State),
		exports: make(map[*Export]struct{}),

		scrubLimiter: rate.NewLimiter(rate.Limit(cfg.ScrubRate), scrubBurst),

		tableBytes: tableBytes,
	}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	checked, health := vfs.WithDiskHealthChecks(disk.VFS(cfg.FS), max(cfg.SlowDisk, minHangThreshold), nil, s.onDiskHang)
	s.health = health
	s.space = newSpaceMonitor(checked, cfg)
	s.fs = newGuard(checked, s.space, s.onSync, func(path string, err error) {
		msg := "disk failure"
		if IsDenied(err) {
			msg = "cannot open a file"
		}
		s.fatal(msg, fmt.Errorf("%s: %w", path, err))
	})
	return s
}

// open implements Open. After an error the caller must call releaseAll.
func (s *Store) open() error {
	s.space.start()
	s.wg.Go(s.reportHangs)
	if err := s.lockDirectory(); err != nil {
		return err
	}
	if err := s.prepareRestore(); err != nil {
		return err
	}
	// The directory is locked, so no other process uses the reserve file, and the space monitor may create or delete it.
	s.space.own()
	if err := s.loadIdentity(); err != nil {
		return err
	}
	s.restrictDirectories()
	// Remove the files of unfinished imports before the steps that need space, because these files may have filled the disk.
	if err := s.emptyStaging(); err != nil {
		return err
	}
	var err error
	if s.watermarks, err = openWatermarks(s.fs, s.cfg.Dir); err != nil {
		return err
	}
	s.cache = pebble.NewCache(s.MemoryBudget()) // Pebble charges the memtables to the cache, so the size includes them
	if err = s.openVotes(); err != nil {
		return err
	}
	if s.stateDB, err = s.openStateDatabase(); err != nil {
		return err
	}
	if err := s.loadLogs(); err != nil {
		return err
	}
	// Increment and sync Identity.Epoch, the count of Opens, before the caller can send it to a peer.
	s.identity.start(Now())
	if err := s.identity.write(s.fs, s.cfg.Dir); err != nil {
		return err
	}
	if err := s.metrics.register(s.cfg.Registerer, s); err != nil {
		return err
	}
	// Watch for files that are deleted or replaced while in use; see presence.go. A dry run would trigger this check, because it
	// replaces the files that it writes with copies in memory. No other node relies on a dry run.
	if !s.cfg.DryRun {
		if err := s.watchPresence(); err != nil {
			return err
		}
	}
	// From here on, corruption terminates the process. Corruption that a background job of Pebble found earlier is in s.openErr.
	s.fs.armed.Store(true)
	if c := s.openErr.Load(); c != nil {
		return c
	}
	// Wake watermarkLoop, so that it records what opening has changed, and writes the second copy of the votes
	// (votesFile.mirror).
	s.markDirty()
	s.wg.Go(s.watermarkLoop)
	s.wg.Go(func() { s.every(min(s.cfg.SpaceInterval, s.cfg.ExportIdle), s.expireExports) })
	if !s.cfg.DryRun {
		s.wg.Go(s.reclaimLoop)
		s.wg.Go(s.collectLoop)
	}
	if s.cfg.ScrubInterval > 0 {
		s.wg.Go(s.scrubLoop)
	}
	return nil
}

func (s *Store) lockDirectory() error {
	if err := s.makeDirectory(s.cfg.Dir); err != nil {
		return err
	}
	lock, err := pebble.LockDirectory(s.cfg.Dir, s.fs)
	var notCreated *iofs.PathError
	switch {
	case errors.As(err, &notCreated):
		// The lock file could not be created, so the error says nothing about another process.
		return err
	case errors.Is(err, syscall.ENOLCK), errors.Is(err, errors.ErrUnsupported):
		return fmt.Errorf("cannot lock %s: %w; use a file system that supports file locks", s.cfg.Dir, err)
	case err != nil:
		return fmt.Errorf("%w: %s", ErrLocked, s.cfg.Dir)
	}
	s.lock = lock
	return nil
}

// makeDirectory creates dir and any missing parents, and syncs the directory entries. The entry of dir is synced even if dir
// exists, because an earlier process may have crashed before the sync.
func (s *Store) makeDirectory(dir string) error {
	parent := s.fs.PathDir(dir)
	if parent == dir {
		return nil
	}
	if found, err := exists(s.fs, parent); err != nil {
		return err
	} else if !found {
		if err := s.makeDirectory(parent); err != nil {
			return err
		}
	}
	if err := s.fs.MkdirAll(dir, privateDirectory); err != nil {
		return err
	}
	// Ignore a permission error. The sync needs to read the parent, and the node's user may not be allowed to read the
	// directories above the data directory.
	if err := syncDir(s.fs, parent); err != nil && !errors.Is(err, iofs.ErrPermission) {
		return err
	}
	return nil
}

// loadIdentity reads or creates the directory's identity. In a new directory the identity is written first, and is marked
// complete once everything else exists. So data files without an identity indicate damage, and are never overwritten.
func (s *Store) loadIdentity() error {
	id, err := readIdentity(s.fs, s.cfg.Dir)
	switch {
	case errors.Is(err, ErrNotFound):
		for _, name := range []string{disk.LogDir, disk.StateDir, disk.Watermarks, disk.Votes} {
			if found, err := exists(s.fs, s.path(name)); err != nil {
				return err
			} else if found {
				return &CorruptError{Path: s.path(disk.Identity), Remedy: remedyNewReplica, Err: errors.New("file is missing")}
			}
		}
		id = newIdentity(s.cfg)
		if err := id.write(s.fs, s.cfg.Dir); err != nil {
			return err
		}
	case err != nil:
		return err
	}
	if err := id.matches(s.cfg); err != nil {
		return err
	}
	if err := s.cfg.checkFeatureLevel(id.FeatureLevel); err != nil {
		return err
	}
	s.identity = id
	// An incomplete identity is either new or left by a crash during create.
	if id.Complete {
		return nil
	}
	return s.create()
}

// create initializes a directory whose identity is incomplete. Any existing files are from an interrupted creation and
// were never used.
func (s *Store) create() error {
	for _, name := range []string{disk.LogDir, disk.StateDir} {
		if err := s.fs.RemoveAll(s.path(name)); err != nil && !isNotExist(err) {
			return err
		}
	}
	s.cache = pebble.NewCache(1 << 20)
	defer func() {
		s.cache.Unref()
		s.cache = nil
	}()
	if err := s.createStateDatabase(); err != nil {
		return err
	}
	if err := createWatermarks(s.fs, s.cfg.Dir); err != nil {
		return err
	}
	if err := createVotes(s.fs, s.cfg.Dir); err != nil {
		return err
	}
	disk.Point(s.cfg.FS, "create.votes")
	disk.Point(s.cfg.FS, "create.complete")
	s.identity.Complete = true
	return s.identity.write(s.fs, s.cfg.Dir)
}
