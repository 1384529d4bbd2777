package storage

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// Deleted keys free their disk space only in a compaction, and Pebble compacts L0 (the level that receives flushed memtables)
// only when enough tables overlap. A node with few writes never reaches that threshold, so up to a whole L0 of deleted keys would
// stay on disk. The Store therefore compacts recently deleted ranges explicitly, if the ranges still take up space.
const (
	// reclaimInterval is long enough for a deletion to be flushed (see FlushDelayDeleteRange), and for the collector (collect.go)
	// to close the Pebble snapshot that still sees the deleted keys.
	reclaimInterval = 3 * time.Second
	// maxTrackedRanges limits the ranges that are remembered per interval. Further ranges are ignored, because when there are
	// that many, each range is small.
	maxTrackedRanges = 64
)

// deletions tracks the recently deleted ranges of the state database.
type deletions struct {
	mu     sync.Mutex
	ranges []pebble.KeyRange // adjacent ranges are merged
}

func (d *deletions) add(start, end []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for i := range slices.Backward(d.ranges) {
		if r := &d.ranges[i]; bytes.Equal(r.End, start) {
			r.End = end
			return
		}
	}
	if len(d.ranges) < maxTrackedRanges {
		d.ranges = append(d.ranges, pebble.KeyRange{Start: start, End: end})
	}
}

func (d *deletions) take() []pebble.KeyRange {
	d.mu.Lock()
	defer d.mu.Unlock()
	r := d.ranges
	d.ranges = nil
	return r
}

// reclaimLoop periodically compacts the ranges that were deleted before the previous tick.
func (s *Store) reclaimLoop() {
	var ranges []pebble.KeyRange
	s.every(reclaimInterval, func() {
		minBytes := s.cfg.StateMemory
		if s.Space().Level >= SpaceLow {
			minBytes /= 8
		}
		if err := compactRanges(s.ctx, s.stateDB, ranges, minBytes); err != nil && s.ctx.Err() == nil {
			s.cfg.Logger.Warn("cannot compact deleted data; its disk space will be reclaimed later", errAttr(err))
		}
		// Compact these ranges only at the next tick. A compaction would free little until the deletions are flushed and the
		// collector's snapshot is closed.
		ranges = s.deleted.take()
	})
}

// compactRanges compacts the ranges if their total size on disk is at least minBytes.
func compactRanges(ctx context.Context, db *pebble.DB, ranges []pebble.KeyRange, minBytes int64) error {
	var total int64
	for _, r := range ranges {
		n, err := db.EstimateDiskUsage(r.Start, r.End)
		if err != nil {
			return err
		}
		total += int64(n)
	}
	if total < minBytes {
		return nil
	}
	var errs error
	for _, r := range ranges {
		errs = errors.Join(errs, db.Compact(ctx, r.Start, r.End, false))
	}
	return errs
}
