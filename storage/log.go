package storage

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Entry is a Raft log entry.
type Entry struct {
	Index      uint64
	Term       uint64
	Type       uint8
	Data       []byte
	Extensions []byte
	AppendedAt time.Time // wall time with nanosecond precision, or zero
}

// Log holds one group's Raft log, term and vote, and is safe for concurrent use. Writes of entries are serialized, and so are
// writes of the term and vote, but the two kinds of write do not wait for each other. Reads wait for neither kind.
//
// The indexes are contiguous, as in hashicorp/raft's MonotonicLogStore. An empty log can start at any index. Entries are stored
// in segment files (segment.go), and a separate file, the segment list, says which segments and entries are valid. A segment
// whose entries were all removed by TruncateBefore is called retired. It stays on disk for as long as the group's State (its
// replicated key-value data) has keys that point to bytes in the file.
//
// The log's watermark (watermarks.go) records how far the log has been synced, so that Open can tell damage from a torn write.
// Three ordering rules make a crash safe:
//   - A segment is in the durable segment list before an entry is written to the segment.
//   - An entry is synced before the watermark covers the entry. Only StartAppend lets readers see an unsynced entry.
//   - A truncation of the tail (the newest entries) lowers the watermark, then writes the segment list, and only then deletes
//     files.
type Log struct {
	s     *Store
	group uint32

	wmu ioMutex // held while writing and syncing entries
	// writer appends to the last segment. It is nil after a restart, and once that segment is sealed (closed for appends).
	// Guarded by wmu.
	writer *segmentWriter
	vmu    sync.Mutex // held while writing and syncing the term and vote; acquired after wmu

	listMu      sync.Mutex // held while writing the segment list; acquired after wmu
	listedFirst uint64     // the first index in the segment list on disk; guarded by listMu

	mu             sync.RWMutex // mu guards the fields below. Changing them also requires wmu, except when retired segments are deleted.
	list           segmentList
	last, lastTerm uint64    // 0 if the log is empty
	watermarkLimit watermark // the highest watermark that may be written for this log
	recent         recentEntries
	unwritten      []Entry   // entries that StartAppend has made visible, but has not yet written to the last segment
	hard           hardState // term, vote and generation; written with vmu held instead of wmu
	damage         error     // set if synced entries or votes were lost; written with wmu and vmu held
	payloadDamage  error     // set if a retired segment is damaged; the entries, term and vote are intact
}

func newLog(s *Store, group uint32) *Log {
	return &Log{s: s, group: group, wmu: make(ioMutex, 1), recent: recentEntries{limit: s.cfg.EntryCache}}
}

// First returns the first index, or 0 if the log is empty. It does not block.
func (l *Log) First() uint64 {
	first, _ := l.bounds()
	return first
}

// Last returns the last index, or 0 if the log is empty. It does not block.
func (l *Log) Last() uint64 {
	_, last := l.bounds()
	return last
}

func (l *Log) bounds() (first, last uint64) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	// During the first append to an empty log, list.first is already set while l.last is still 0. Taking the minimum reports both
	// bounds as 0 until the entries are visible.
	return min(l.list.first, l.last), l.last
}

// Entry returns the entry at index i, or ErrNotFound. The caller may retain the entry's bytes, but must not modify them, because
// the bytes may be shared with the cache.
func (l *Log) Entry(i uint64) (Entry, error) {
	if e, ok := l.inMemory(i); ok {
		return e, nil
	}
	leave, err := l.s.enter()
	if err != nil {
		return Entry{}, err
	}
	defer leave()
	return l.read(i)
}

func (l *Log) inMemory(i uint64) (Entry, bool) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if e, ok := entryAt(l.unwritten, i); ok {
		return e, true
	}
	return l.recent.get(i)
}

// read reads an entry from its segment. Any error but ErrNotFound is fatal.
func (l *Log) read(i uint64) (Entry, error) {
	for {
		l.mu.RLock()
		g, ok := l.list.find(i)
		ok = ok && i >= l.list.first && i <= l.last // a segment can still hold entries that were truncated
		l.mu.RUnlock()
		if !ok {
			return Entry{}, ErrNotFound
		}
		e, err := l.readRecord(&g, i)
		if !isDamage(err) {
			l.s.fail("cannot read log", err)
			return e, nil
		}
		// The read held no lock, so a truncation may have deleted the file. In that case the loop looks up the entry again.
		// Segment numbers are never reused, so if the entry is still in a segment with the same number, the damage is real.
		if now, _ := l.segmentOf(i); now.number == g.number {
			l.s.fatal("corrupt data", &CorruptError{Path: l.segmentPath(g.number), Remedy: remedySegment, Err: err})
		}
	}
}

func (l *Log) readRecord(g *segment, i uint64) (Entry, error) {
	f, err := l.s.fs.Open(l.segmentPath(g.number))
	if err != nil {
		return Entry{}, err
	}
	start, end := g.offsets[i-g.first], g.offsets[i-g.first+1]
	b := make([]byte, end-start)
	if err := errors.Join(readAt(f, b, int64(start)), f.Close()); err != nil {
		return Entry{}, err
	}
	e, _, err := parseRecord(b, l.checksumSeed(g.number), i)
	return e, err
}

// ioMutex is a mutex that is held during I/O. The channel must have a capacity of 1. A channel is used so that tests can simulate
// a slow disk: their virtual time advances while a goroutine waits for a channel, but not while it waits for a sync.Mutex.
type ioMutex chan struct{}

func (m ioMutex) Lock()   { m <- struct{}{} }
func (m ioMutex) Unlock() { <-m }

// writable prepares for a call that changes the entries: it acquires wmu, and makes Store.Close wait. The returned function
// undoes both. writable fails if the Store is closed or the log is damaged.
func (l *Log) writable() (done func(), err error) {
	leave, err := l.s.enter()
	if err != nil {
		return nil, err
	}
	l.wmu.Lock()
	done = func() {
		l.wmu.Unlock()
		leave()
	}
	if err := l.damage; err != nil {
		done()
		return nil, err
	}
	return done, nil
}

// Append appends entries atomically, and returns after the sync. On a full disk it waits for space. The log retains the entries'
// bytes, so the caller must never modify the bytes. The error is ErrGap if the entries do not directly follow the log's last
// entry, and ErrTermBackwards if a term decreases.
func (l *Log) Append(entries []Entry) error {
	if len(entries) == 0 {
		return nil
	}
	done, err := l.writable()
	if err != nil {
		return err
	}
	defer done()
	if err := l.checkAppend(entries); err != nil {
		return err
	}
	start := time.Now()
	l.prepareSegment(entries[0].Index)
	offset := l.writeRecords(entries)
	l.syncRecords(entries)
	l.makeVisible(entries, offset)
	l.finishAppend(start)
	return nil
}

// StartAppend is like Append, but returns as soon as readers can see the entries in memory, so that a leader can replicate during
// the write. entries must not be empty.
//
// The caller must call finish exactly once, on any goroutine, to write and sync the entries. Until finish returns, the slice must
// not change, and Store.Close and other writers of entries wait.
func (l *Log) StartAppend(entries []Entry) (finish func(), err error) {
	done, err := l.writable()
	if err != nil {
		return nil, err
	}
	if err := l.checkAppend(entries); err != nil {
		done()
		return nil, err
	}
	start := time.Now()
	l.prepareSegment(entries[0].Index)
	l.makeUnwrittenVisible(entries)
	return func() {
		defer done()
		l.makeVisible(entries, l.writeRecords(entries))
		l.syncRecords(entries)
		l.finishAppend(start)
	}, nil
}

func (l *Log) checkAppend(entries []Entry) error {
	last := cmp.Or(l.last, entries[0].Index-1) // an empty log can start at any index
	term := l.lastTerm
	for i := range entries {
		e := &entries[i]
		if e.Index == 0 || e.Index != last+1 {
			return fmt.Errorf("%w: group %d: entry %d after %d", ErrGap, l.group, e.Index, last)
		}
		if e.Term < term {
			return fmt.Errorf("%w: group %d: entry %d of term %d after term %d", ErrTermBackwards, l.group, e.Index, e.Term, term)
		}
		last, term = e.Index, e.Term
	}
	return nil
}

// prepareSegment ensures that the log has a writable segment for an append that starts at the given index.
func (l *Log) prepareSegment(first uint64) {
	if l.writer == nil || l.writer.size >= l.s.cfg.SegmentBytes {
		// The segment is full, or there is no writer because of a restart or a truncation of the tail. After a restart or
		// truncation, the old file may end with invalid records, so it is never appended to again.
		l.startSegment(first)
	}
}

// writeRecords writes entries to the last segment, and returns the file offset of the first record.
func (l *Log) writeRecords(entries []Entry) (offset int64) {
	disk.Point(l.s.cfg.FS, "append.before")
	offset = l.writer.size
	l.s.fail("cannot write log", l.writer.writeRecords(entries))
	l.s.metrics.logBytes.Add(float64(l.writer.size - offset))
	return offset
}

func (l *Log) syncRecords(entries []Entry) {
	disk.Point(l.s.cfg.FS, "append.written")
	l.s.fail("cannot write log", l.writer.file.SyncData())
	disk.Point(l.s.cfg.FS, "append.synced")
	l.s.fail("cannot write log", l.writer.markSynced(&entries[len(entries)-1]))
}

// makeUnwrittenVisible lets readers see entries that are not written yet. The entries are not added to the segment's metadata,
// because a scrub (a check of the files on disk) would not find them in the file and would report damage.
func (l *Log) makeUnwrittenVisible(entries []Entry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	last := &entries[len(entries)-1]
	l.unwritten = entries
	l.last = last.Index
	l.lastTerm = last.Term
}

// makeVisible lets readers see the entries that were written at an offset of the last segment.
func (l *Log) makeVisible(entries []Entry, offset int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.unwritten = nil
	g := l.list.unsealed()
	for _, e := range entries {
		offset += int64(entrySize(&e))
		g.offsets = append(g.offsets, uint32(offset))
		g.last = e.Index
		g.size = offset
		l.last = e.Index
		l.lastTerm = e.Term
		l.recent.add(e)
	}
}

// finishAppend raises watermarkLimit to the last entry, so that the next write of the watermarks covers the whole log. All
// entries must be synced. start is when the append began, for the latency metric.
func (l *Log) finishAppend(start time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watermarkLimit.index = l.last
	l.watermarkLimit.term = l.lastTerm
	l.s.markDirty()
	l.s.metrics.append.Observe(time.Since(start).Seconds())
}

// Probe writes and syncs without adding an entry, to prove that the log is writable. Probe does nothing if the log is empty.
func (l *Log) Probe() error {
	done, err := l.writable()
	if err != nil {
		return err
	}
	defer done()
	if l.last != 0 {
		l.startSegment(l.last + 1)
		l.s.fail("cannot write log", l.writer.file.SyncData())
	}
	return nil
}

// startSegment seals the last segment, and durably adds an empty segment that starts at the given index.
func (l *Log) startSegment(first uint64) {
	l.sealSegment()
	g := &segment{number: l.list.created + 1, first: first, last: first - 1, size: int64(len(segmentMagic))}
	g.offsets = []uint32{uint32(g.size)}
	f, err := l.s.fs.Create(l.segmentPath(g.number), vfs.WriteCategoryUnspecified)
	l.s.fail("cannot write log", err)
	tail, err := l.s.fs.OpenReadWrite(l.path(disk.Tail), vfs.WriteCategoryUnspecified)
	l.s.fail("cannot write log", err)
	l.writer = &segmentWriter{number: g.number, file: f, seed: l.checksumSeed(g.number), tail: tail, tailSeed: l.checksumSeed(0)}
	l.s.fail("cannot write log", l.writer.write([]byte(segmentMagic)))
	l.mu.Lock()
	// A log that was emptied can restart at an index that its retired segments already contain. Remove the old entries from index
	// first on, so that no index is in two segments. cut also removes a last segment that is empty.
	removed := l.list.cut(first)
	l.list.segments = append(l.list.segments, g)
	l.list.created = g.number
	if l.last == 0 {
		l.list.first = first
	}
	l.mu.Unlock()
	l.writeList(removed)
}

// sealSegment closes the last segment for appends, and adds a table of the entries' file offsets to the file. An empty segment
// gets no table, because it will be deleted. The caller must write the segment list afterwards.
func (l *Log) sealSegment() {
	l.s.fail("cannot write log", l.closeWriter())
	l.mu.RLock()
	g := l.list.unsealed()
	l.mu.RUnlock()
	if g == nil || g.empty() {
		return
	}
	table := appendOffsets(nil, g.offsets[:len(g.offsets)-1])
	f, err := l.s.fs.OpenReadWrite(l.segmentPath(g.number), vfs.WriteCategoryUnspecified)
	l.s.fail("cannot write log", err)
	// The table follows the last valid record, and so overwrites the start of any append that a crash has torn.
	_, err = f.WriteAt(table, g.size)
	l.s.fail("cannot write log", errors.Join(err, f.SyncData(), f.Close()))
	disk.Point(l.s.cfg.FS, "segment.sealed")
	l.mu.Lock()
	defer l.mu.Unlock()
	g.table = g.size
	g.size += int64(len(table))
	// All of g's entries may have been truncated already, but an unsealed segment cannot be retired. Call setFirst again to
	// retire g in that case.
	l.list.setFirst(l.list.first)
}

func (l *Log) closeWriter() (err error) {
	if l.writer != nil {
		err = errors.Join(l.writer.file.Close(), l.writer.tail.Close())
		l.writer = nil
	}
	return err
}

// Term returns the current term, or 0 if none was set. It does not block.
func (l *Log) Term() uint64 { return l.hardState().term }

// Vote returns the last vote, if any. It does not block.
func (l *Log) Vote() (term uint64, candidate string, ok bool) {
	h := l.hardState()
	return h.voteTerm, h.candidate, h.voted
}

// Generation returns how many times the replica has been reset by Reseed or Discard in this data directory. A reset replica is a
// new Raft member, so the Raft server ID must include both Identity.Replica and the generation. Generation does not block.
func (l *Log) Generation() uint32 { return uint32(l.hardState().generation) }

func (l *Log) hardState() hardState {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.hard
}

// SetTerm stores the current term, and returns after the sync. A term below the stored term fails with ErrTermBackwards.
func (l *Log) SetTerm(term uint64) error {
	return l.updateHard("term", func(h *hardState) error {
		if term < h.term {
			return fmt.Errorf("%w: %d after %d", ErrTermBackwards, term, h.term)
		}
		h.term = term
		return nil
	})
}

// SetVote atomically stores a vote and raises the current term to at least term. It returns after the sync. A term below the term
// of the last vote fails with ErrTermBackwards.
func (l *Log) SetVote(term uint64, candidate string) error {
	return l.updateHard("vote", func(h *hardState) error {
		if h.voted && term < h.voteTerm {
			return fmt.Errorf("%w: vote in term %d after %d", ErrTermBackwards, term, h.voteTerm)
		}
		h.voteTerm = term
		h.candidate = candidate
		h.voted = true
		h.term = max(h.term, term)
		return nil
	})
}

// updateHard applies change to a copy of the term, vote and generation, and syncs the copy if it differs. Tests can inject a
// crash at point+".before" and point+".synced".
func (l *Log) updateHard(point string, change func(*hardState) error) error {
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.vmu.Lock()
	defer l.vmu.Unlock()
	if l.damage != nil {
		// A damaged replica must not vote. It may have forgotten an earlier vote, or lost entries and so accept a candidate that
		// lacks them.
		return l.damage
	}
	before := l.hard
	next := before
	if err := change(&next); err != nil || next == before {
		return err
	}
	disk.Point(l.s.cfg.FS, point+".before")
	l.storeHard(next)
	disk.Point(l.s.cfg.FS, point+".synced")
	if before.term == 0 {
		// This is the group's first term. Write a watermark before the term is used, because Open assumes that a group without a
		// watermark has never voted, and would not notice a lost vote.
		l.s.fail("cannot write watermarks", l.s.updateWatermarks())
	}
	return nil
}

// storeHard syncs h as the hard state. vmu must be held.
func (l *Log) storeHard(h hardState) {
	l.s.fail("cannot write votes", l.s.votes.store(l.group, h))
	l.mu.Lock()
	l.hard = h
	l.mu.Unlock()
	l.s.markDirty()
}
