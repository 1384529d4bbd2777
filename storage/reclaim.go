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
// deleted messages stays on disk. Tables that do not overlap, like those of a log, stay until there are 500. So the
// Store compacts recently deleted ranges itself if they still take up space.
const (
	reclaimInterval    = 3 * time.Second // longer than the state's FlushDelayDeleteRange
	minLogReclaimBytes = 64 << 20        // truncated entries stay below this while Pebble keeps up by itself
	maxTrackedRanges   = 64              // if there are more ranges, each one is small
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

// truncatedRanges returns the key range before the first entry of each log.
func (s *Store) truncatedRanges() (ranges []pebble.KeyRange) {
	for _, l := range s.openLogs() {
		r := pebble.KeyRange{Start: entryKey(nil, l.group, 0), End: entriesEnd(l.group)}
		l.mu.RLock()
		if !l.bounds.empty() {
			r.End = entryKey(nil, l.group, l.released.first)
		}
		l.mu.RUnlock()
		ranges = append(ranges, r)
	}
	return ranges
}

// reclaimLoop periodically compacts the ranges that were deleted before the previous tick.
func (s *Store) reclaimLoop() {
	var stateRanges, logRanges []pebble.KeyRange
	s.every(reclaimInterval, func() {
		minState, minLog := s.cfg.StateMemory, min(minLogReclaimBytes, s.volume/32)
		if s.Space().Level >= SpaceLow {
			minState, minLog = minState/8, minLog/8
		}
		err := errors.Join(compactRanges(s.ctx, s.stateDB, stateRanges, minState), compactRanges(s.ctx, s.logDB, logRanges, minLog))
		if err != nil && s.ctx.Err() == nil {
			s.cfg.Logger.Warn("cannot compact deleted data; its disk space will be reclaimed later", errAttr(err))
		}
		stateRanges, logRanges = s.deleted.take(), s.truncatedRanges()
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
