package storage

import (
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/posthouse/posthouse/storage/tick"
)

// SpaceLevel classifies the free space on the disk.
type SpaceLevel int

const (
	SpaceOK   SpaceLevel = iota
	SpaceWarn            // below Config.WarnSpace: alert the operator
	SpaceLow             // below Config.LowSpace: throttle durable publishes
	SpaceFull            // below Config.FullSpace, or writes are waiting: refuse durable publishes
)

func (l SpaceLevel) String() string {
	if l < SpaceOK || l > SpaceFull {
		return "unknown"
	}
	return [...]string{"ok", "warn", "low", "full"}[l]
}

// Space describes the volume of the data directory.
type Space struct {
	Free    int64 // bytes available to this user; unknown if Total is 0
	Total   int64
	Level   SpaceLevel
	Reserve int64 // Size of the reserve file, which is deleted to free space when the disk is full. 0 after the deletion.
	Waiting bool  // writes are waiting for space
}

// Space returns the free space as of the last poll. It does not block.
func (s *Store) Space() Space { return s.space.current() }

// PollSpace is like Space, but first polls the file system, and so may block.
func (s *Store) PollSpace() Space {
	s.space.poll()
	return s.Space()
}

// FullSpace returns the number of free bytes below which the level is SpaceFull.
func (s *Store) FullSpace() int64 { return s.cfg.FullSpace }

// WarnRange returns the range of free bytes in which the level is SpaceWarn.
func (s *Store) WarnRange() (low, warn int64) { return s.cfg.LowSpace, s.cfg.WarnSpace }

// VolumeSize returns the size in bytes that the volume had at Open, or math.MaxInt64 if it is unknown.
func (s *Store) VolumeSize() int64 { return s.volume }

func isNoSpace(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// spaceMonitor polls the free disk space, manages the reserve file, and lets writers wait for space. Writers wait because Pebble
// must never see a full disk as an error: a failed manifest write is fatal, and a failed flush is retried in a tight loop.
//
// The reserve file only occupies space, which can be released in an emergency. When the disk fills up:
//
//  1. The first write that hits ENOSPC deletes the reserve file and retries at once.
//  2. Later writes that hit ENOSPC block, and retry at each tick (Config.SpaceInterval, normally 1 s).
//  3. The disk counts as full until a whole tick passes without a blocked writer.
//  4. Only then can the reserve file be recreated, because the released space is meant for the blocked writes.
//
// With a quota, the disk can report enough free space although writes fail, and a new reserve file might fill the disk again. In
// that case step 4 is delayed by 30 s. The delay doubles each time the disk fills up again, to at most 16 min.
type spaceMonitor struct {
	fs  vfs.FS // Unlike the Store's other writes (see guard), a write through fs fails on a full disk instead of waiting.
	cfg Config
	log *slog.Logger

	latest atomic.Pointer[Space]

	mu             sync.Mutex
	wake           chan struct{} // closed and replaced to let the waiters retry
	waiters        int           // writers blocked in wait
	newWaiters     int           // writers that have entered wait since the last tick
	full           bool          // set when a writer blocks; cleared after a tick without waiters
	owned          bool          // this Store has locked the directory
	closed         bool          // the Store is closed
	reserve        int64         // size of the reserve file
	pollFailed     bool          // the last poll failed
	hitFull        bool          // A write has hit ENOSPC. Cleared by the next poll that finds sp.full false.
	creating       bool          // the reserve file is being created
	created        time.Time     // when the reserve file was created; zero unless this process created it
	backoff        time.Duration // the most recent delay before recreating the reserve file
	initialBackoff time.Duration // initialReserveBackoff, except in tests
	retryAfter     time.Time     // when to try creating the reserve again

	pollNow chan struct{} // requests an immediate poll
	stop    chan struct{}
	wg      sync.WaitGroup
}

// Bounds of the exponential backoff for recreating the reserve file, when the reported free space is not reliable.
const (
	initialReserveBackoff = 30 * time.Second
	maxReserveBackoff     = 16 * time.Minute
)

func newSpaceMonitor(fs vfs.FS, cfg Config) *spaceMonitor {
	sp := &spaceMonitor{
		initialBackoff: initialReserveBackoff,

		fs:      fs,
		cfg:     cfg,
		log:     cfg.Logger,
		wake:    make(chan struct{}),
		pollNow: make(chan struct{}, 1),
		stop:    make(chan struct{}),
	}
	sp.latest.Store(&Space{})
	return sp
}

// start starts the goroutine that polls the disk and wakes waiting writers.
func (sp *spaceMonitor) start() {
	sp.wg.Go(func() {
		timer := time.NewTimer(tick.Until(sp.cfg.SpaceInterval))
		defer timer.Stop()
		for {
			select {
			case <-sp.stop:
				return
			case <-sp.pollNow:
			case <-timer.C:
				timer.Reset(tick.Until(sp.cfg.SpaceInterval))
				sp.wakeWaiters()
			}
			sp.poll()
		}
	})
}

// own enables polling, which may create the reserve file. It must be called only after the Store has locked the directory,
// because until then another process may be using the reserve file.
func (sp *spaceMonitor) own() {
	sp.mu.Lock()
	sp.findReserveLocked()
	sp.owned = true
	sp.mu.Unlock()
	sp.poll()
}

// close makes all waiting writers fail. It must be called only once.
func (sp *spaceMonitor) close() {
	sp.mu.Lock()
	sp.closed = true
	close(sp.wake)
	sp.wake = make(chan struct{})
	sp.mu.Unlock()
	close(sp.stop)
	sp.wg.Wait()
}

func (sp *spaceMonitor) current() Space { return *sp.latest.Load() }

// wait is called after a write has failed with ENOSPC. It deletes the reserve file if that exists, and otherwise blocks until the
// next tick. The result reports whether to retry the write, and is false once the Store is closed.
func (sp *spaceMonitor) wait(path string) bool {
	sp.mu.Lock()
	if sp.closed {
		sp.mu.Unlock()
		return false
	}
	sp.hitFull = true
	if sp.reserve > 0 {
		freed := sp.reserve
		sp.reserve = 0
		if time.Since(sp.created) > maxReserveBackoff {
			// The backoff is for the case that creating the reserve file is what fills the disk. This file was created more than
			// maxReserveBackoff ago, or by an earlier process, so the disk has filled up for another reason. Reset the backoff.
			sp.backoff = 0
		}
		err := sp.fs.Remove(sp.reservePath())
		next := sp.current()
		next.Reserve = 0
		sp.publishLocked(next)
		sp.mu.Unlock()
		sp.log.Error("disk is full; released the reserve file", "file", path, "bytes", freed, errAttr(err))
		tick.Wake(sp.pollNow)
		return true
	}
	if !sp.full {
		// This is the first writer to block. Set Space.Waiting at once, so that publishes are refused without waiting for the
		// next poll.
		sp.full = true
		next := sp.current()
		next.Waiting = true
		sp.publishLocked(next)
		sp.log.Error("disk is full; writes are waiting for space, and no data is lost", "file", path, "free", next.Free)
		tick.Wake(sp.pollNow)
	}
	sp.waiters++
	sp.newWaiters++
	wake := sp.wake
	sp.mu.Unlock()

	<-wake

	sp.mu.Lock()
	sp.waiters--
	closed := sp.closed
	sp.mu.Unlock()
	return !closed
}

// hasWaiters reports whether a writer is blocked right now. In contrast, Space.Waiting stays set until a whole tick has passed
// without a blocked writer.
func (sp *spaceMonitor) hasWaiters() bool {
	sp.mu.Lock()
	defer sp.mu.Unlock()
	return sp.waiters > 0
}

// wakeWaiters lets the waiting writers retry, whatever the reported free space is. Only a write can tell whether there is space,
// because the free bytes do not reflect quotas, or the blocks that the file system reserves.
func (sp *spaceMonitor) wakeWaiters() {
	sp.mu.Lock()
	defer sp.mu.Unlock()
	// The disk is no longer full once a whole tick has passed without a blocked writer. sp.waiters alone would miss a writer that
	// is in the middle of a retry.
	if sp.full && sp.waiters == 0 && sp.newWaiters == 0 {
		sp.full = false
		sp.log.Info("disk space is available again; writes resumed")
	}
	sp.newWaiters = 0
	if sp.waiters > 0 {
		close(sp.wake)
		sp.wake = make(chan struct{})
	}
}

// poll reads the free space, and starts to create the reserve file if there is room.
func (sp *spaceMonitor) poll() {
	sp.mu.Lock()
	owned := sp.owned
	sp.mu.Unlock()
	if !owned {
		return
	}
	usage, err := sp.fs.GetDiskUsage(sp.cfg.Dir)
	sp.mu.Lock()
	defer sp.mu.Unlock()
	// vfs.ErrUnsupported is not a failed poll. It comes from a file system that cannot report its usage, and leaves Space.Total
	// at 0, which means unknown.
	if err != nil && !errors.Is(err, vfs.ErrUnsupported) {
		// Keep the last known values, so that a failed poll does not make a full disk look empty.
		if !sp.pollFailed {
			sp.log.Warn("cannot read free disk space; using the last known value", "dir", sp.cfg.Dir, errAttr(err))
		}
		sp.pollFailed = true
		next := sp.current()
		next.Reserve = sp.reserve
		next.Waiting = sp.full
		sp.publishLocked(next)
		return
	}
	sp.pollFailed = false
	next := Space{
		Free: int64(usage.AvailBytes), Total: int64(usage.TotalBytes),
		Reserve: sp.reserve, Waiting: sp.full,
	}
	sp.publishLocked(next)
	// A write has recently hit ENOSPC, and no writer is blocked now. A new reserve file must not take back the space that was
	// released for the writers. Normally the reported free space is still too low for the file, which prevents that. If the file
	// seems to fit already, the reported free space is unreliable, for example because of a quota, so delay the creation.
	if sp.hitFull && !sp.full {
		sp.hitFull = false
		if sp.reserveFits(next) {
			sp.backOffLocked()
		}
	}
	sp.maybeCreateReserveLocked(next)
}

// reserveFits reports whether the reserve file can be created without running low on space. At least 9/8 of Config.LowSpace must
// remain, which is where SpaceLow ends. If the free space is unknown, the file is assumed to fit.
func (sp *spaceMonitor) reserveFits(now Space) bool {
	return now.Total == 0 || now.Free >= sp.cfg.LowSpace+sp.cfg.LowSpace/8+sp.cfg.Reserve
}

// backOffLocked delays the next attempt to create the reserve file.
func (sp *spaceMonitor) backOffLocked() {
	sp.backoff = min(max(2*sp.backoff, sp.initialBackoff), maxReserveBackoff)
	sp.retryAfter = time.Now().Add(sp.backoff)
}

// publishLocked sets next.Level, and makes next the result of Store.Space.
func (sp *spaceMonitor) publishLocked(next Space) {
	before := sp.current()
	next.Level = sp.level(before.Level, next)
	sp.latest.Store(&next)
	if next.Level != before.Level {
		sp.log.Warn("disk space level changed", "from", before.Level.String(), "to", next.Level.String(), "free", next.Free)
	}
}

// level classifies the free space. To avoid flapping, a level ends only when the free space is an eighth above the level's
// threshold. For example, if LowSpace is 800 MiB, SpaceLow begins below 800 MiB and ends at 900 MiB.
func (sp *spaceMonitor) level(before SpaceLevel, now Space) SpaceLevel {
	if now.Waiting {
		return SpaceFull
	}
	if now.Total == 0 {
		return SpaceOK
	}
	thresholds := [...]int64{SpaceWarn: sp.cfg.WarnSpace, SpaceLow: sp.cfg.LowSpace, SpaceFull: sp.cfg.FullSpace}
	for level := SpaceFull; level > SpaceOK; level-- {
		threshold := thresholds[level]
		if before >= level {
			threshold += threshold / 8
		}
		if now.Free < threshold {
			return level
		}
	}
	return SpaceOK
}

func (sp *spaceMonitor) reservePath() string { return sp.fs.PathJoin(sp.cfg.Dir, disk.Reserve) }

// findReserveLocked adopts the reserve file of an earlier process.
func (sp *spaceMonitor) findReserveLocked() {
	if err := sp.fs.Remove(sp.reservePath() + disk.Temporary); err == nil {
		sp.log.Debug("removed an incomplete reserve file")
	}
	if info, err := sp.fs.Stat(sp.reservePath()); err == nil {
		sp.reserve = info.Size()
	}
}

// maybeCreateReserveLocked creates the reserve file in the background, if the file is needed and there is room. An existing file
// that is too short remains until the new file replaces it.
func (sp *spaceMonitor) maybeCreateReserveLocked(now Space) {
	needed := sp.cfg.Reserve > 0 && sp.reserve < sp.cfg.Reserve && !sp.creating && !sp.closed
	if !needed || sp.full || !sp.reserveFits(now) || time.Now().Before(sp.retryAfter) {
		return
	}
	sp.creating = true
	sp.wg.Go(func() {
		// Writing the file is slow, so do it without the lock. Rename with the lock held, so that spaceMonitor.wait always finds
		// sp.reserve consistent with the file.
		err := sp.createReserve()
		sp.mu.Lock()
		defer sp.mu.Unlock()
		sp.creating = false
		if err == nil {
			err = sp.fs.Rename(sp.reservePath()+disk.Temporary, sp.reservePath())
		}
		if err != nil {
			sp.backOffLocked()
			sp.log.Warn("cannot create the reserve file", "retry_in", sp.backoff, errAttr(err))
			return
		}
		if sp.reserve > 0 {
			sp.log.Info("replaced a reserve file that was too short", "bytes", sp.cfg.Reserve, "before", sp.reserve)
		}
		sp.reserve = sp.cfg.Reserve
		sp.created = time.Now()
		tick.Wake(sp.pollNow)
	})
}

// createReserve writes the reserve file under its temporary name. It writes and syncs incompressible data, because
// fallocate, sparse files and compressing file systems do not guarantee that the blocks exist.
func (sp *spaceMonitor) createReserve() error {
	tmp := sp.reservePath() + disk.Temporary
	f, err := sp.fs.Create(tmp, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	if err := errors.Join(sp.fill(f), f.Close()); err != nil {
		return errors.Join(err, sp.fs.Remove(tmp))
	}
	return nil
}

func (sp *spaceMonitor) fill(f vfs.File) error {
	buf := make([]byte, 256<<10)
	random := rand.NewChaCha8([32]byte{})
	for left := sp.cfg.Reserve; left > 0; {
		select {
		case <-sp.stop:
			return ErrClosed
		default:
		}
		_, _ = random.Read(buf) // never fails
		n, err := f.Write(buf[:min(int64(len(buf)), left)])
		if err != nil {
			return err
		}
		left -= int64(n)
		if left%(8<<20) == 0 {
			if err := f.Sync(); err != nil {
				return err
			}
		}
	}
	return f.Sync()
}
