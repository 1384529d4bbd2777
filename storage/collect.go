package storage

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// The collector frees the disk space of dead payloads. A payload is a range of bytes in a Raft log entry, such as a message. The
// state database (Pebble) normally holds only references, which are keys that point to a payload, so a log file may be needed
// after Raft has truncated its entries. A payload is live while a reference to it exists, and dead afterwards. The collector runs
// in the background, one round per Config.CollectInterval.
//
// The collector divides the entries that have left the log into ranges called extents. Each retired segment (a log file that
// remains only for its payloads) is one extent. Entries whose payloads are in the state database form extents of similar size. To
// check an extent, the collector finds the live payloads through each entry's summary, which lists the key ranges of the entry's
// references (see references.go). It deletes the dead summaries and payloads from the state database. Then:
//
//   - A segment without live payloads is deleted. That is the common case, and copies nothing.
//   - A segment that stays sparse (normally, at most half live) is deleted too, after its live payloads have been moved into the
//     state database. So a stuck message does not keep a whole segment on disk. No payload is moved twice.
//   - Any other extent is checked again when enough of its references have been deleted. The collector counts the deletions by
//     reading the deleted key ranges in a Pebble snapshot from the previous round. The counts only schedule the checks, and are
//     not stored. After a restart every extent is checked once.
//
// For example, a retired segment of 32 MiB holds about 30,000 messages of 1 KiB, and consumers acknowledge all but 10. After 5
// rounds, or 5 s by default, the collector copies these 10 KiB into the state database, flushes, and deletes the segment.
//
// A segment is deleted only after a flush, because the state has no write-ahead log. Until the flush, a crash can bring deleted
// references back and undo a move. An open Export delays the deletion, because the export needs the segments that existed when it
// started.

const (
	// collectTime limits how long one round checks the extents of one group, so that the round's snapshot stays short-lived.
	collectTime = 250 * time.Millisecond
	// sparseRounds is how many rounds a segment must stay sparse before its payloads are moved. A consumer that is working
	// through a backlog empties the segment sooner, which saves the move.
	sparseRounds = 5
	// maxDeletedRanges limits State.deletedRanges, the deleted key ranges whose references the collector has yet to count. When
	// the limit is reached, every extent is checked again.
	maxDeletedRanges = 1 << 16
	// minRangeDeletion is the least number of consecutive keys for which a range deletion is used. Range deletions slow down
	// reads.
	minRangeDeletion = 32
)

// extent is a range of entries that the collector checks as a unit, and that had live payloads at the last check.
type extent struct {
	first, last uint64
	segment     uint64 // the number of the segment that holds the payloads; 0 for the state database
	size        int64  // size of the segment in bytes
	// live is the total Pointer.weight of the extent's references at the last check: roughly their payloads' size in bytes.
	live      int64
	liveSize  int64 // like live, but a payload with several references counts once
	deleted   int64 // weight of the references deleted since the last check
	sparseFor int   // number of rounds in which the segment was sparse
}

// remaining returns the size of the live payloads in bytes. Between checks the result is an estimate: if references with half of
// the weight have been deleted since the last check, half of liveSize is assumed to remain.
func (e *extent) remaining() int64 {
	return int64(float64(e.live-e.deleted) / float64(max(e.live, 1)) * float64(e.liveSize))
}

// collector holds the progress of collection for one group. State.collectMu guards it.
type collector struct {
	st       *State
	next     uint64          // the first entry that has never been checked
	extents  []extent        // the checked ranges that still have live payloads, in index order
	obsolete map[uint64]bool // numbers of the segments to delete after the next flush
	moved    int64           // bytes of moved payloads, which are stored twice until the obsolete segments are deleted
}

// collectLoop runs the collector until the Store stops.
func (s *Store) collectLoop() {
	var before *pebble.Snapshot
	s.every(s.cfg.CollectInterval, func() { before = s.collect(before) })
	if before != nil {
		s.fail("cannot close snapshot", before.Close())
	}
}

// collect runs one round. It takes the previous round's Pebble snapshot and closes it. It returns the snapshot for the next
// round, or nil if none is needed.
func (s *Store) collect(before *pebble.Snapshot) (now *pebble.Snapshot) {
	// The order matters:
	//  1. Note the last entry that this round may check in each group.
	//  2. Take the snapshot, which therefore includes the references of all those entries.
	//  3. Count the references that were deleted since the previous round. If counting came before step 2, a deletion between the
	//     two steps would never be counted: too late for this round, and missing from the snapshot that the next round reads.
	states := s.openStates()
	limits, copied := make([]uint64, len(states)), make([]numberRange, len(states))
	for i, st := range states {
		limits[i] = st.retiredThrough()
		copied[i] = st.takeCopied()
	}
	now = s.stateDB.NewSnapshot()
	for i, st := range states {
		st.withCollector(func(c *collector) {
			c.countDeletions(before)
			c.recheck(copied[i])
		})
	}
	if before != nil {
		s.fail("cannot close snapshot", before.Close())
	}
	var hasExtents, hasObsolete bool
	for i, st := range states {
		deadline := time.Now().Add(collectTime)
		// collectMu is released between checks, so that a snapshot import or Log.Reseed waits for at most one check.
		for more := true; more && s.ctx.Err() == nil && time.Now().Before(deadline); {
			st.withCollector(func(c *collector) { more = c.checkDue() || c.checkNext(limits[i]) })
		}
		st.withCollector(func(c *collector) {
			c.findReplaced()
			hasExtents = hasExtents || len(c.extents) > 0
			hasObsolete = hasObsolete || (len(c.obsolete) > 0 && !s.isExporting(st))
		})
	}
	// Without the flush, a crash could bring back references to the deleted segments. One flush serves all groups.
	if hasObsolete && s.flushState(s.ctx) == nil {
		for _, st := range states {
			st.withCollector((*collector).deleteObsolete)
		}
	}
	if !hasExtents {
		// Without extents, the next round has no deletions to count and needs no snapshot. Close the snapshot, because it would
		// keep deleted keys on disk.
		s.fail("cannot close snapshot", now.Close())
		return nil
	}
	return now
}

func (st *State) withCollector(f func(*collector)) {
	st.collectMu.Lock()
	defer st.collectMu.Unlock()
	f(&st.collector)
}

// retiredThrough returns the highest index that the collector may check. The entries up to that index are applied, and are no
// longer needed as log entries. The result is 0 for a damaged log.
//
// Requiring applied entries matters after an operator has moved the state directory away. The new, empty state has no references
// yet, so every payload would look dead.
func (st *State) retiredThrough() uint64 {
	restored, _ := st.Restored()
	limit := st.Applied()
	l := st.log
	l.mu.RLock()
	defer l.mu.RUnlock()
	if l.damage != nil {
		return 0
	}
	// A segment is collected as a whole, so stop before the first segment with an entry that is still in the log or is not
	// applied.
	if i := slices.IndexFunc(l.list.segments, func(g *segment) bool { return !g.retired() || g.last > limit }); i >= 0 {
		limit = min(limit, l.list.segments[i].first-1)
	}
	// If the state was imported from a Raft snapshot, the payloads up to restored.Index are in the state database. They can be
	// checked regardless of the segments.
	return max(limit, restored.Index)
}

// countDeletions adds the references that were deleted since the previous round to extent.deleted, and increments
// extent.sparseFor for each sparse segment. before is the previous round's snapshot.
func (c *collector) countDeletions(before *pebble.Snapshot) {
	ranges := c.st.takeDeletedRanges()
	if len(c.extents) == 0 {
		return
	}
	if len(ranges) >= maxDeletedRanges {
		// Batch.Commit may not have recorded every range, so the counts would be too low. Start over, as after a restart.
		c.next = 0
		c.extents = nil
		return
	}
	for _, r := range ranges {
		i := 0
		// Read the deleted references in the previous snapshot, where they still exist, and find the extent that each one points
		// into. Within r, the pointers' entry indexes ascend. So i keeps the extent of the previous reference as the first guess,
		// and the scan stops once a pointer is beyond the last extent.
		c.st.scan(before, r.Start, r.End, func(_, value []byte) (bool, error) {
			p, _, err := CutPointer(value)
			if e := &c.extents[i]; p.Index < e.first || p.Index > e.last {
				i, _ = slices.BinarySearchFunc(c.extents, p.Index, func(e extent, i uint64) int { return cmp.Compare(e.last, i) })
			}
			// If the entry is in no extent, the search has returned the following extent, which must not count the deletion.
			if i < len(c.extents) && p.Index >= c.extents[i].first {
				c.extents[i].deleted += p.weight()
			}
			return i < len(c.extents) && c.st.s.ctx.Err() == nil, err
		})
	}
	for i := range c.extents {
		if e := &c.extents[i]; c.isSparse(e) {
			e.sparseFor++
		}
	}
}

// recheck forces a check of the extents that overlap the given entries, which have gained references through Batch.CopyReference.
// A copy that is made and deleted between two rounds appears in no snapshot, so countDeletions cannot count it. recheck marks all
// references of such an extent as deleted, which makes checkDue pick the extent.
func (c *collector) recheck(entries numberRange) {
	for i := range c.extents {
		if e := &c.extents[i]; e.first <= entries.last && e.last >= entries.first {
			e.deleted = e.live
		}
	}
}

// isSparse reports whether e is a segment whose payloads are worth moving: at most half of the segment is live, or at most seven
// eighths if disk space is low.
func (c *collector) isSparse(e *extent) bool {
	limit := e.size / 2
	if c.spaceIsLow() {
		limit = e.size - e.size/8
	}
	return e.segment != 0 && e.remaining() <= limit
}

func (c *collector) spaceIsLow() bool { return c.st.s.Space().Level >= SpaceLow }

// shouldMove reports whether to move the payloads of a segment now.
//
// A move frees space only after the next flush. If that flush does not fit on the disk, even dead segments cannot be deleted. So
// the collector moves at most about Config.SegmentBytes between flushes, and only if twice the moved bytes are free.
//
// Nothing is moved from a damaged log, because the move might read the damaged payload.
func (c *collector) shouldMove(e *extent) bool {
	// Give the consumers time to empty the segment, which is cheaper than a move. If space is low, one round is enough.
	tooEarly := e.sparseFor == 0 || (e.sparseFor < sparseRounds && !c.spaceIsLow())
	if tooEarly || !c.isSparse(e) || c.st.log.Damage() != nil {
		return false
	}
	space := c.st.s.Space()
	// A Total of 0 means that the free space is unknown.
	fits := space.Total == 0 || (!space.Waiting && space.Free >= 2*(c.moved+e.remaining()))
	return fits && c.moved < c.st.s.cfg.SegmentBytes
}

// checkDue checks one extent that has lost enough references, and reports whether there was such an extent. Extents that have
// lost all their references come first, because they free disk space without using any.
func (c *collector) checkDue() bool {
	i := slices.IndexFunc(c.extents, func(e extent) bool { return e.deleted >= e.live })
	if i < 0 {
		i = slices.IndexFunc(c.extents, func(e extent) bool {
			// In the state database, a check deletes each dead payload, so it pays off once a quarter of the references' weight
			// is gone. A segment is freed only as a whole, so it is checked only when its live payloads should be moved.
			worthSweeping := e.segment == 0 && e.deleted > e.live/4
			return worthSweeping || c.shouldMove(&e)
		})
	}
	if i >= 0 && !c.check(&c.extents[i], false) {
		c.extents = slices.Delete(c.extents, i, i+1)
	}
	return i >= 0
}

// checkNext checks the first extent that has never been checked. It returns false if no such extent ends at or before limit.
func (c *collector) checkNext(limit uint64) bool {
	first := max(c.next, 1)
	limit = min(limit, c.st.Applied()) // Reseed may have emptied the state during this round
	if first > limit {
		return false
	}
	// An extent's payloads are either all in one segment or all in the state database, so end the extent where the location
	// changes.
	e := extent{first: first, last: limit}
	l := c.st.log
	l.mu.RLock()
	if restored, _ := c.st.Restored(); first <= restored.Index {
		// These payloads were imported with a Raft snapshot, so they are in the state database even if a segment has the same
		// indexes.
		e.last = restored.Index
	} else if i := l.list.search(first); i < len(l.list.segments) {
		if g := l.list.segments[i]; g.first <= first {
			e.last = g.last
			e.segment = g.number
			e.size = g.size
		} else {
			// The segments of the entries before g were deleted, so any live payloads of those entries are in the state database.
			e.last = min(limit, g.first-1)
		}
	}
	l.mu.RUnlock()
	if e.last > limit {
		return false // an import or a Reseed replaced the state during this round
	}
	if c.check(&e, e.segment == 0) {
		c.extents = append(c.extents, e)
	}
	c.next = e.last + 1
	return true
}

// check measures an extent, deletes the dead summaries and payloads, and moves the payloads of a sparse segment. It reports
// whether any payload is live. limitSize is set for a new extent in the state database, whose size no segment bounds. check then
// lowers e.last, so that the extent has about Config.SegmentBytes of payloads at most.
func (c *collector) check(e *extent, limitSize bool) (live bool) {
	st := c.st
	b := st.s.stateDB.NewBatch()
	summaries, payloads := keyDeleter{s: st.s, b: b}, keyDeleter{s: st.s, b: b}
	e.live = 0
	e.liveSize = 0
	e.deleted = 0
	for first, seen := e.first, 0; first <= e.last; {
		w := st.readCurrentWindow(first, e.last)
		c.sweep(&w, &summaries, &payloads)
		e.live += w.weight
		e.liveSize += w.size
		first = w.last + 1
		seen += windowBytes // an estimate, which is enough to bound the work of one check
		if limitSize && int64(seen) >= st.s.cfg.SegmentBytes {
			e.last = w.last
		}
	}
	summaries.flush()
	payloads.flush()
	st.commitLocal(b)
	if payloads.total > 0 {
		// Schedule a compaction of the deleted payloads, because Pebble may not start one by itself; see reclaim.go.
		st.s.deleted.add(payloadKey(st.group, e.first, 0), payloadKey(st.group, e.last+1, 0))
	}
	if e.segment != 0 && (e.live == 0 || c.shouldMove(e)) {
		// move copies nothing if the segment has no live payloads. From here on the extent describes payloads in the state
		// database.
		c.move(e)
		c.markObsolete(e.segment)
		c.moved += e.liveSize
		e.segment = 0
		e.size = 0
	}
	return e.live > 0
}

// sweep deletes the dead summaries and dead payloads of w from the state database. A window is a part of an extent that is small
// enough to process in memory.
func (c *collector) sweep(w *window, summaries, payloads *keyDeleter) {
	st := c.st
	if w.intact {
		// Nothing in this window is dead, so its keys are not visited. Flush the deleters first, or they could join the dead keys
		// before and after the window into one range deletion, which would delete live keys.
		summaries.flush()
		payloads.flush()
		return
	}
	for _, key := range w.summaries {
		index := binary.BigEndian.Uint64(key[prefixLen:])
		_, live := slices.BinarySearchFunc(w.live, index, func(p Pointer, i uint64) int { return cmp.Compare(p.Index, i) })
		summaries.visit(key, live)
		// The key may be a supplement: an additional summary, for the references that Batch.CopyReference has added to one series
		// (keys that differ only in their last eight bytes). Once no reference of that series points into the window, the
		// supplement is useless, but summaries.visit has kept it if the entry is still live. Delete the supplement as a single
		// key, because a range deletion could hit another supplement that was written after the window was read.
		isSupplement := len(key) > summaryKeyLen+8
		if live && isSupplement && w.emptySeries[string(key[summaryKeyLen+8:])] {
			st.s.fail("cannot build batch", summaries.b.Delete(key, nil))
		}
	}
	st.scan(st.s.stateDB, payloadKey(st.group, w.first, 0), payloadKey(st.group, w.last+1, 0), func(key, _ []byte) (bool, error) {
		_, live := slices.BinarySearchFunc(w.live, parsePayloadKey(key), comparePointers)
		payloads.visit(key, live)
		return true, nil
	})
}

// move copies the live payloads of a segment into the state database.
func (c *collector) move(e *extent) {
	st := c.st
	for first := e.first; first <= e.last && e.live > 0; {
		w := st.readCurrentWindow(first, e.last)
		b := st.s.stateDB.NewBatch()
		for i, payload := range st.readPayloads(st.s.stateDB, w.live) {
			// A nil payload has lost its last reference since the window was read. An empty payload need not be stored.
			if p := w.live[i]; len(payload) > 0 {
				st.s.fail("cannot build batch", b.Set(payloadKey(st.group, p.Index, p.Offset), payload, nil))
			}
		}
		st.commitLocal(b)
		disk.Point(st.s.cfg.FS, "collect.moved")
		first = w.last + 1
	}
}

func (c *collector) markObsolete(segment uint64) {
	if c.obsolete == nil {
		c.obsolete = make(map[uint64]bool)
	}
	c.obsolete[segment] = true
}

// findReplaced marks as obsolete the retired segments that an imported Raft snapshot covers, because the snapshot has brought its
// own copy of the payloads.
func (c *collector) findReplaced() {
	restored, _ := c.st.Restored()
	l := c.st.log
	l.mu.RLock()
	defer l.mu.RUnlock()
	for _, g := range l.list.segments[:l.list.search(restored.Index+1)] {
		// Keep the segment if it has an entry that is still in the log. The files of a damaged log are never changed.
		if g.retired() && l.damage == nil {
			c.markObsolete(g.number)
		}
	}
}

// deleteObsolete deletes the segments in c.obsolete. The caller must have flushed the state.
func (c *collector) deleteObsolete() {
	// An open export may still read the segments. In that case, leave them in c.obsolete for a later round.
	if st := c.st; len(c.obsolete) > 0 && !st.s.isExporting(st) {
		disk.Point(st.s.cfg.FS, "collect.flushed")
		st.log.deleteSegments(func(g *segment) bool { return c.obsolete[g.number] })
		c.obsolete = nil
		c.moved = 0
	}
}

// commitLocal commits changes that are not replicated, so the applied index stays the same.
func (st *State) commitLocal(b *pebble.Batch) {
	if !b.Empty() {
		st.s.fail("cannot commit batch", b.Commit(pebble.NoSync))
	}
	st.s.fail("cannot commit batch", b.Close())
}

// keyDeleter visits consecutive keys and deletes the dead keys. A run of at least minRangeDeletion dead keys becomes a single
// range deletion.
type keyDeleter struct {
	s     *Store
	b     *pebble.Batch
	run   [][]byte // consecutive dead keys that are not yet deleted; a long run keeps only its first keys and its last key
	total int
}

// visit records whether a key is live. The caller must visit every key in order, or call flush before skipping keys.
func (d *keyDeleter) visit(key []byte, live bool) {
	if live {
		d.flush()
		return
	}
	// Once the run is long enough for a range deletion, only the first and last keys matter, so each new key replaces the last.
	d.run = append(d.run[:min(len(d.run), minRangeDeletion-1)], slices.Clone(key))
	d.total++
}

func (d *keyDeleter) flush() {
	if len(d.run) == minRangeDeletion {
		// The end of a range is exclusive. Appending a zero byte gives the direct successor of the last key.
		d.s.fail("cannot build batch", d.b.DeleteRange(d.run[0], append(d.run[len(d.run)-1], 0), nil))
	} else {
		for _, key := range d.run {
			d.s.fail("cannot build batch", d.b.Delete(key, nil))
		}
	}
	d.run = d.run[:0]
}
