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

// The database merges its first level when enough tables lie on top of each other. While little is written none are added, and what was deleted last stays
// on disk for as long: up to a whole first level of messages that nobody needs. So ranges that were deleted a while ago, and still take space, are merged.
const (
	tidyInterval = 3 * time.Second // longer than the database waits before it writes a deletion to a table (FlushDelayDeleteRange)
	tidyRanges   = 64              // remembered at most: of more, each has little
)

// deletions are the ranges of the state that were deleted lately.
type deletions struct {
	mu     sync.Mutex
	ranges []pebble.KeyRange // those of a queue, each of which begins where the one before ends, are one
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
	if len(d.ranges) < tidyRanges {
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

// tidyLoop merges what was deleted before the last look.
func (s *Store) tidyLoop() {
	defer s.wg.Done()
	ctx, cancel := context.WithCancel(context.Background())
	s.wg.Go(func() {
		<-s.stop
		cancel()
	})
	t := time.NewTicker(tidyInterval)
	defer t.Stop()
	var due []pebble.KeyRange
	for {
		select {
		case <-s.stop:
			return
		case <-t.C:
		}
		if err := s.tidy(ctx, due); err != nil && ctx.Err() == nil {
			s.cfg.Logger.Warn("deleted messages take space until the database merges them by itself", reason(err))
		}
		due = s.deleted.take()
	}
}

// tidy merges ranges that were deleted, if they take as much space as a table.
func (s *Store) tidy(ctx context.Context, ranges []pebble.KeyRange) error {
	var all int64
	for _, r := range ranges {
		n, err := s.stateDB.EstimateDiskUsage(r.Start, r.End)
		if err != nil {
			return err
		}
		all += int64(n)
	}
	if all < s.cfg.StateMemory {
		return nil
	}
	var errs error
	for _, r := range ranges {
		errs = errors.Join(errs, s.stateDB.Compact(ctx, r.Start, r.End, false))
	}
	return errs
}
