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

// Pebble compacts L0 only when enough tables overlap. With few writes that does not happen, and up to a whole L0 of
// deleted keys stays on disk. So the Store compacts recently deleted ranges itself if they still take up space.
const (
	reclaimInterval  = 3 * time.Second // longer than FlushDelayDeleteRange, and than a snapshot of the collector lasts
	maxTrackedRanges = 64              // if there are more ranges, each one is small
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
		// These ranges wait for the next tick. Until their deletions are flushed and the collector's snapshot is
		// closed, a compaction would free little.
		ranges = s.deleted.take()
	})
}

// compactRanges compacts the ranges if together they take at least minBytes on disk.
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
