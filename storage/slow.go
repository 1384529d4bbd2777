package storage

import (
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// minHangThreshold is the minimum time after which an operation that is still blocked is reported. Shorter delays are
// reported when the sync completes.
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
