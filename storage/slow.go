package storage

import (
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// minHangThreshold is the shortest time after which a blocked disk operation is reported as a hang, while it is still running. A
// slow sync that takes less time is reported only when it completes.
const minHangThreshold = 2 * time.Second

// onDiskHang is called by Pebble's disk health monitor, and must not block.
func (s *Store) onDiskHang(info vfs.DiskSlowInfo) {
	select {
	case s.slow <- info:
	default:
	}
}

func (s *Store) reportHangs() {
	for {
		select {
		case <-s.ctx.Done():
			return
		case info := <-s.slow:
			s.metrics.hanging.Inc()
			s.cfg.Logger.Warn("disk operation is blocked", "op", info.OpType.String(), "file", info.Path, "since", info.Duration)
		}
	}
}

// onSync records the duration of an fsync.
func (s *Store) onSync(path string, class disk.Class, took time.Duration) {
	s.metrics.byClass[class].Observe(took.Seconds())
	if took > s.cfg.SlowDisk {
		s.metrics.slow.Inc()
		s.cfg.Logger.Warn("slow disk", "op", "sync", "file", path, "took", took)
	}
}

// SyncTimes returns the duration of the slowest recent sync (see syncTimer), and the age of the oldest sync in progress, or 0. It
// covers the syncs of entries, votes and watermarks, and excludes waits for disk space. SyncTimes does not block.
func (s *Store) SyncTimes() (completed, running time.Duration) { return s.fs.syncs.times() }

// outlierLifetime is how long a single slow sync (an outlier) affects SyncTimes. Raft extends its timeouts while SyncTimes
// reports a slow disk, so an outlier can delay the replacement of a hung leader by up to outlierLifetime.
const outlierLifetime = 5 * time.Second

// syncTimer measures the duration of syncs. Its estimate is the slowest of the last four syncs, ignoring old outliers. For
// example, a single sync of 2 s counts for at most 5 s (outlierLifetime). If the last two syncs both took 2 s, the estimate stays
// at 2 s for as long as the node is idle.
type syncTimer struct {
	mu        sync.Mutex
	running   []time.Time      // start times, oldest first
	completed [4]completedSync // newest first
}

type completedSync struct {
	took  time.Duration
	ended time.Time
}

// measure runs op, records the duration, and returns op's error.
func (t *syncTimer) measure(op func() error) error {
	t.mu.Lock()
	start := time.Now()
	t.running = append(t.running, start)
	t.mu.Unlock()

	err := op()

	t.mu.Lock()
	defer t.mu.Unlock()
	i := slices.IndexFunc(t.running, start.Equal)
	t.running = slices.Delete(t.running, i, i+1)
	copy(t.completed[1:], t.completed[:])
	t.completed[0] = completedSync{took: time.Since(start), ended: time.Now()}
	return err
}

func (t *syncTimer) times() (completed, running time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.running) > 0 {
		running = time.Since(t.running[0])
	}
	newest := t.completed[0].took
	for i, s := range t.completed {
		if i > 0 {
			// If the newest sync and an earlier sync were both slow, the disk counts as slow until the next fast sync. Otherwise
			// an idle node would forget that its disk is slow.
			completed = max(completed, min(s.took, newest))
		}
		if time.Since(s.ended) < outlierLifetime {
			completed = max(completed, s.took)
		}
	}
	return completed, running
}
