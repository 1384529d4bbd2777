package storage

import (
	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// releaseBytes is how much TruncateBefore accumulates before it issues a range deletion. Each deletion is a tombstone
// that slows later reads.
const releaseBytes = 16 << 20

// TruncateBefore removes the entries below index i. It syncs only if the log becomes empty. Otherwise some entries may
// reappear after a crash, contiguous with the others. Their space is reclaimed once 16 MiB have accumulated, or after
// ReleaseSpace.
func (l *Log) TruncateBefore(i uint64) error {
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.wmu.Lock()
	defer l.wmu.Unlock()
	b := l.bounds
	switch {
	case b.empty() || i <= b.first:
		return nil
	case i > b.last:
		return l.clear()
	}
	before, err := l.read(i - 1)
	if err != nil {
		return err
	}
	l.mu.Lock()
	l.bounds.first, l.bounds.before = i, before.cum
	l.recent.truncateBefore(i)
	l.mu.Unlock()
	if before.cum-l.released.before >= l.s.releaseBytes {
		l.release()
	}
	return nil
}

// ReleaseSpace starts reclaiming the space of the entries that TruncateBefore has removed. It does not wait.
func (l *Log) ReleaseSpace() error {
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.wmu.Lock()
	defer l.wmu.Unlock()
	if l.bounds.empty() || l.bounds.first == l.released.first {
		return nil
	}
	l.release()
	_, err = l.s.logDB.AsyncFlush()
	l.s.fail("cannot flush log", err)
	return nil
}

// release deletes the entries before the first index, and records that index so that later reads start after the
// tombstones.
func (l *Log) release() {
	next := logHeadRecord{first: l.bounds.first, before: l.bounds.before}
	b := l.s.logDB.NewBatch()
	from, to := entryKey(nil, l.group, l.released.first), entryKey(nil, l.group, next.first)
	l.s.fail("cannot write log", b.DeleteRange(from, to, nil))
	l.s.fail("cannot write log", b.Set(logKey(l.group, logHead), encodeFixed(next.first, next.before), nil))
	disk.Point(l.s.cfg.FS, "release.before")
	l.s.fail("cannot write log", b.Commit(pebble.NoSync))
	l.s.fail("cannot write log", b.Close())
	disk.Point(l.s.cfg.FS, "release.done")
	l.mu.Lock()
	l.released = next
	l.mu.Unlock()
}

// TruncateFrom removes the entries from index i on, and returns when that is synced. It lowers the watermark first.
func (l *Log) TruncateFrom(i uint64) error {
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.wmu.Lock()
	defer l.wmu.Unlock()
	b := l.bounds
	switch {
	case l.damage != nil:
		return l.damage
	case b.empty() || i > b.last:
		return nil
	case i <= b.first:
		return l.clear()
	}
	last, err := l.read(i - 1)
	if err != nil {
		return err
	}
	l.lowerWatermark(last.Index, last.Term)
	next := b
	next.last, next.lastTerm, next.cum = last.Index, last.Term, last.cum
	batch := l.s.logDB.NewBatch()
	l.s.fail("cannot write log", batch.DeleteRange(entryKey(nil, l.group, i), entriesEnd(l.group), nil))
	l.s.fail("cannot write log", batch.Set(logKey(l.group, logTail), encodeFixed(next.last, next.lastTerm, next.cum), nil))
	l.commit("truncate", batch)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.bounds = next
	l.recent.truncateFrom(i)
	return nil
}

// clear lowers the watermark and then durably empties the log.
func (l *Log) clear() error {
	if l.damage != nil {
		return l.damage
	}
	l.lowerWatermark(0, 0)
	l.commit("truncate", l.clearBatch())
	l.mu.Lock()
	defer l.mu.Unlock()
	l.resetBounds()
	return nil
}

func (l *Log) clearBatch() *pebble.Batch {
	b := l.s.logDB.NewBatch()
	l.s.fail("cannot write log", b.DeleteRange(entryKey(nil, l.group, 0), entriesEnd(l.group), nil))
	for _, kind := range []byte{logTail, logHead} {
		l.s.fail("cannot write log", b.Delete(logKey(l.group, kind), nil))
	}
	return b
}

// resetBounds empties the in-memory state of the log.
func (l *Log) resetBounds() {
	l.bounds, l.released = logBounds{}, logHeadRecord{}
	l.recent = recentEntries{limit: l.recent.limit}
}

// lowerWatermark durably lowers the log's watermark to the given entry.
func (l *Log) lowerWatermark(index, term uint64) {
	l.mu.Lock()
	l.watermarkLimit.index, l.watermarkLimit.term = index, term
	l.mu.Unlock()
	l.s.fail("cannot write watermarks", l.s.updateWatermarks())
	disk.Point(l.s.cfg.FS, "truncate.marked")
}

// watermark returns the highest watermark that may be written now.
func (l *Log) watermark() watermark {
	l.mu.RLock()
	defer l.mu.RUnlock()
	m := l.watermarkLimit
	if m.generation == l.hard.generation { // otherwise a Reseed is in progress
		m.current = max(m.current, l.hard.term)
	}
	return m
}

// Damage returns a *DamagedError if the log has lost synced entries or votes, and nil otherwise. A damaged replica must
// not vote or campaign until Reseed. Append, TruncateFrom, SetTerm and SetVote return the same error. It does not
// block.
func (l *Log) Damage() error {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.damage
}

// Reseed durably increments the generation and discards the entries, term, vote, watermark and damage. It does not
// change the State.
func (l *Log) Reseed() error {
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.wmu.Lock()
	defer l.wmu.Unlock()
	l.vmu.Lock()
	defer l.vmu.Unlock()
	generation := max(l.hard.generation, l.watermarkLimit.generation) + 1
	// Write the new generation to the watermark first, so that Open can finish the job after a crash.
	l.mu.Lock()
	l.watermarkLimit = watermark{generation: generation}
	l.mu.Unlock()
	l.s.fail("cannot write watermarks", l.s.updateWatermarks())
	disk.Point(l.s.cfg.FS, "reseed.marked")
	l.startGeneration(generation)
	return nil
}

// startGeneration empties the log and resets the hard state. The hard state is written last, so Open repeats this until
// it has completed.
func (l *Log) startGeneration(generation uint64) {
	l.commit("reseed", l.clearBatch())
	l.mu.Lock()
	l.resetBounds()
	l.watermarkLimit = watermark{generation: generation}
	l.mu.Unlock()
	l.storeHard(hardState{generation: generation})
	disk.Point(l.s.cfg.FS, "reseed.done")
	l.mu.Lock()
	defer l.mu.Unlock()
	l.damage = nil
}
