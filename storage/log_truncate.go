package storage

import (
	"cmp"
	"slices"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// TruncateBefore removes the entries below index i. It syncs only if the log becomes empty. Otherwise some removed entries may
// reappear after a crash, contiguous with the rest of the log.
//
// A segment file whose entries have all been removed is called retired. The collector (collect.go) deletes the file later, once
// the group's State (its replicated key-value data) has applied the entries, and the payloads (the bytes that the State's keys
// point to) in the file are either no longer needed or have been moved into the state database.
func (l *Log) TruncateBefore(i uint64) error {
	done, err := l.writable()
	if err != nil {
		return err
	}
	defer done()
	switch {
	case l.last == 0 || i <= l.list.first:
		// No entry is below i.
	case i > l.last:
		// The log becomes empty and may restart at any index, so the old entries must not reappear after a crash. truncateTail
		// empties the log durably. Passing l.last+1 keeps every nonempty segment file, because the State may point into these
		// files.
		l.truncateTail(l.last+1, Entry{})
	default:
		l.mu.Lock()
		defer l.mu.Unlock()
		// The next write of the segment list makes the truncation durable.
		l.list.setFirst(i)
		l.recent.truncateBefore(i)
	}
	return nil
}

// DeleteBefore is like TruncateBefore, but also deletes the retired segments. Use it only for a log without a State.
func (l *Log) DeleteBefore(i uint64) error {
	if err := l.TruncateBefore(i); err != nil {
		return err
	}
	done, err := l.writable()
	if err != nil {
		return err
	}
	defer done()
	l.deleteSegments(func(*segment) bool { return true })
	return nil
}

// deleteSegments deletes the retired segments for which obsolete returns true.
func (l *Log) deleteSegments(obsolete func(*segment) bool) {
	var removed []*segment
	l.mu.Lock()
	l.list.segments = slices.DeleteFunc(l.list.segments, func(g *segment) bool {
		remove := g.retired() && obsolete(g)
		if remove {
			removed = append(removed, g)
		}
		return remove
	})
	l.mu.Unlock()
	if len(removed) > 0 {
		l.writeList(removed)
	}
}

// TruncateFrom removes the entries from index i on, and returns after the sync. None of the removed entries may have been
// applied.
func (l *Log) TruncateFrom(i uint64) error {
	done, err := l.writable()
	if err != nil {
		return err
	}
	defer done()
	if l.last == 0 || i > l.last {
		return nil
	}
	// Read the new last entry, if any remains, because the watermark needs its term.
	var last Entry
	if i > l.list.first {
		if last, err = l.read(i - 1); err != nil {
			return err
		}
	}
	// If i is below the log's first index, cut at the first index instead. TruncateBefore has already removed the earlier entries
	// from the log, but the State may still point to their payloads in the segment files.
	l.truncateTail(max(i, l.list.first), last)
	return nil
}

// truncateTail durably cuts the segments so that they end before index i, and makes the given entry the log's last. With the zero
// Entry, the log becomes empty, and all remaining segments are retired.
func (l *Log) truncateTail(i uint64, last Entry) {
	// Lower the watermark first. Otherwise a crash could leave the log below the watermark, which Open reports as damage.
	l.lowerWatermark(last.Index, last.Term)
	// The removed records stay in the file, so the segment list must say where the valid records end. The list does that only for
	// a sealed segment (one that is closed for appends), so seal the segment.
	l.sealSegment()
	l.mu.Lock()
	removed := l.list.cut(i)
	l.last, l.lastTerm = last.Index, last.Term
	l.recent.truncateFrom(last.Index + 1)
	if last.Index == 0 {
		l.list.setFirst(0)
	}
	l.mu.Unlock()
	l.writeList(removed)
}

// close writes the segment list if TruncateBefore has changed the first index since the last write, so that the next Open does
// not read truncated entries. It then closes the last segment's file.
func (l *Log) close() error {
	// The files of a damaged log are never changed, because they may be the best remaining copy.
	if l.damage == nil && l.listedFirst != l.list.first {
		l.writeList(nil)
	}
	return l.closeWriter()
}

// lowerWatermark durably lowers the log's watermark to the given entry. The watermark records how far the log has been synced
// (watermarks.go).
func (l *Log) lowerWatermark(index, term uint64) {
	l.mu.Lock()
	l.watermarkLimit.index = index
	l.watermarkLimit.term = term
	l.mu.Unlock()
	l.s.fail("cannot write watermarks", l.s.updateWatermarks())
	disk.Point(l.s.cfg.FS, "truncate.marked")
}

// watermark returns the highest watermark that may be written for the log at this moment.
func (l *Log) watermark() watermark {
	l.mu.RLock()
	defer l.mu.RUnlock()
	m := l.watermarkLimit
	// The watermark also records the current Raft term (m.current). Omit the term while a Reseed is in progress, because Reseed
	// is about to discard it. The generations differ during that time, because Reseed raises the watermark's generation first.
	if m.generation == l.hard.generation {
		m.current = max(m.current, l.hard.term)
	}
	return m
}

// Damage returns a *DamagedError if the log has lost synced entries, payloads or votes, and nil otherwise. If the error has
// PayloadsOnly set, the entries, term and vote are intact. Otherwise the replica must not vote or campaign until Reseed, and all
// writes other than Reseed and Discard return the same error. Damage does not block.
func (l *Log) Damage() error {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return cmp.Or(l.damage, l.payloadDamage)
}

// Reseed resets the replica, so that it can rejoin its group as a new member. Reseed durably increments the generation (the
// number of such resets), and discards the segments, term, vote, watermark and damage. If the group's State refers to payloads,
// the State is emptied too, because the pointers would dangle.
//
// No commit may run concurrently, and the group's Iters must be closed. Reseed closes the group's Exports.
func (l *Log) Reseed() error { return l.nextGeneration(false) }

// Discard is like Reseed, but always empties the State, so that nothing of the group remains except the generation. If a crash
// interrupts Discard, the result may be the same as after Reseed.
func (l *Log) Discard() error { return l.nextGeneration(true) }

func (l *Log) nextGeneration(emptyState bool) error {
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
	return l.startGeneration(generation, emptyState)
}

// startGeneration empties the log, and resets the hard state (term, vote and generation). The State is emptied too if it refers
// to payloads, or if emptyState is set. The hard state is written last, so after a crash Open still finds the old generation
// there, and calls startGeneration again.
func (l *Log) startGeneration(generation uint64, emptyState bool) error {
	st, err := l.s.state(l.group)
	if err != nil {
		return err
	}
	// Discard the state before the segments, so that a crash cannot leave keys that point into deleted files.
	if err := st.discard(emptyState); err != nil {
		return err
	}
	disk.Point(l.s.cfg.FS, "reseed.discarded")
	l.s.fail("cannot write log", l.closeWriter())
	l.mu.Lock()
	l.list = segmentList{created: l.list.created}
	l.last = 0
	l.lastTerm = 0
	l.recent = recentEntries{limit: l.recent.limit}
	l.watermarkLimit = watermark{generation: generation}
	l.mu.Unlock()
	l.writeList(nil)
	// List the directory to find the files, because a damaged log may have no segment list.
	dir := l.s.path(disk.LogDir)
	names, err := l.s.fs.List(dir)
	l.s.fail("cannot write log", err)
	for _, name := range names {
		if group, suffix, ok := parseGroupFile(name); ok && group == l.group && suffix != disk.SegmentList {
			l.removeFile(suffix)
		}
	}
	// Sync the removals, or a crash could bring back the file that marks the log as damaged (see damageRecord).
	l.s.fail("cannot write log", syncDir(l.s.fs, dir))
	l.storeHard(hardState{generation: generation})
	disk.Point(l.s.cfg.FS, "reseed.done")
	l.mu.Lock()
	defer l.mu.Unlock()
	l.damage = nil
	l.payloadDamage = nil
	return nil
}
