package storage

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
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

// Log holds one group's Raft log, term and vote. It is safe for concurrent use. Writers of entries serialize, and so do
// writers of the term and vote, but the two kinds do not wait for each other. Readers normally wait for neither.
//
// The indexes are contiguous, as in hashicorp/raft's MonotonicLogStore. An empty log can start at any index. The
// in-memory state always matches the synced data.
type Log struct {
	s     *Store
	group uint32

	wmu sync.Mutex // held while writing and syncing entries
	vmu sync.Mutex // held while writing and syncing hard; acquired after wmu

	mu             sync.RWMutex // guards the fields below; writers also hold wmu
	bounds         logBounds
	released       logHeadRecord // entries before this are deleted from the database
	watermarkLimit watermark     // upper bound for the watermark file
	recent         recentEntries
	hard           hardState // written with vmu held instead of wmu
	damage         error     // written with wmu and vmu held
}

// logBounds describes the entries of a log. It is zero for an empty log.
type logBounds struct {
	first, last uint64
	lastTerm    uint64
	before      uint64 // cumulative bytes before first
	cum         uint64 // cumulative bytes including last
}

func (b logBounds) empty() bool { return b.last == 0 }

// logHeadRecord is the first entry in the database, and the cumulative bytes before it.
type logHeadRecord struct{ first, before uint64 }

func newLog(s *Store, group uint32) *Log {
	return &Log{s: s, group: group, recent: recentEntries{limit: s.cfg.EntryCache}}
}

// First and Last return the bounds of the log, or 0 if it is empty. They do not block.
func (l *Log) First() uint64 { return l.snapshot().first }
func (l *Log) Last() uint64  { return l.snapshot().last }

func (l *Log) snapshot() logBounds {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.bounds
}

// Entry returns the entry at index i, or ErrNotFound. The caller may retain its bytes but must not modify them, because
// the cache may share them.
func (l *Log) Entry(i uint64) (Entry, error) {
	l.mu.RLock()
	inside := !l.bounds.empty() && i >= l.bounds.first && i <= l.bounds.last
	e, ok := l.recent.get(i)
	l.mu.RUnlock()
	if !inside {
		return Entry{}, ErrNotFound
	}
	if ok {
		return e, nil
	}
	leave, err := l.s.enter()
	if err != nil {
		return Entry{}, err
	}
	defer leave()
	stored, err := l.seek(i, parseEntry)
	return stored.Entry, err
}

// read reads an entry from the database. wmu must be held.
func (l *Log) read(i uint64) (storedEntry, error) {
	e, err := l.get(i, parseEntry)
	return e, l.missing(i, err)
}

// seek reads an entry without holding wmu. A truncation deletes entries from the database before it updates the bounds,
// so a miss is retried with wmu held.
func (l *Log) seek(i uint64, parse func(key, value []byte) (storedEntry, error)) (storedEntry, error) {
	e, err := l.get(i, parse)
	if err == ErrNotFound {
		l.wmu.Lock()
		defer l.wmu.Unlock()
		e, err = l.get(i, parse)
	}
	return e, l.missing(i, err)
}

// missing terminates the process if err is ErrNotFound for an index within the bounds. wmu must be held in that case.
func (l *Log) missing(i uint64, err error) error {
	if err != ErrNotFound {
		return err
	}
	if b := l.snapshot(); !b.empty() && i >= b.first && i <= b.last {
		err := fmt.Errorf("log of group %d: entry %d is missing: %w", l.group, i, ErrCorrupt)
		l.s.fail("corrupt data", &CorruptError{Path: l.s.path(disk.LogDir), Remedy: remedyLog, Err: err})
	}
	return ErrNotFound
}

func (l *Log) get(i uint64, parse func(key, value []byte) (storedEntry, error)) (storedEntry, error) {
	key := entryKey(make([]byte, 0, entryKeyLen), l.group, i)
	value, closer, err := l.s.logDB.Get(key)
	if err == pebble.ErrNotFound {
		return storedEntry{}, ErrNotFound
	}
	l.s.fail("cannot read log", err)
	e, err := parse(key, value)
	if err != nil {
		err = fmt.Errorf("log of group %d: entry %d: %w", l.group, i, err)
		l.s.fail("corrupt data", &CorruptError{Path: l.s.path(disk.LogDir), Remedy: remedyLog, Err: err})
	}
	l.s.fail("cannot read log", closer.Close())
	return e, nil
}

// Append copies and appends entries, and returns when they are synced. On a full disk it waits for space. If the log
// already has the first entry's index, everything from there on is replaced atomically. It returns ErrGap if the
// entries are not contiguous with the log, and ErrTermBackwards if a term decreases.
func (l *Log) Append(entries []Entry) error {
	if len(entries) == 0 {
		return nil
	}
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.wmu.Lock()
	defer l.wmu.Unlock()
	if l.damage != nil {
		return l.damage
	}
	at, err := l.planAppend(entries)
	if err != nil {
		return err
	}
	start := time.Now()
	last := &entries[len(entries)-1]
	if at.replaces && l.watermarkLimit.exceeds(last.Index, last.Term) {
		// The new tail ends below the watermark, so lower the watermark first.
		l.lowerWatermark(last.Index, last.Term)
	}
	next := l.commitEntries(entries, at)

	l.mu.Lock()
	defer l.mu.Unlock()
	if at.replaces {
		l.recent.truncateFrom(entries[0].Index)
	}
	if at.begins {
		l.released = logHeadRecord{first: next.first, before: next.before}
	}
	l.bounds = next
	for i := range entries {
		e := entries[i]
		e.Data, e.Extensions = slices.Clone(e.Data), slices.Clone(e.Extensions)
		l.recent.add(e)
	}
	l.watermarkLimit.index, l.watermarkLimit.term = next.last, next.lastTerm
	l.s.dirty.Store(true)
	l.s.metrics.append.Observe(time.Since(start).Seconds())
	return nil
}

// appendPlan describes how new entries join a log.
type appendPlan struct {
	begins   bool   // the log is empty or is replaced entirely
	replaces bool   // existing entries are overwritten
	cum      uint64 // cumulative bytes before the first new entry
}

func (l *Log) planAppend(entries []Entry) (at appendPlan, err error) {
	b := l.bounds
	first := &entries[0]
	before := storedEntry{cum: b.cum} // the entry that precedes the new ones
	before.Index, before.Term = b.last, b.lastTerm
	switch {
	case first.Index == 0:
		return at, fmt.Errorf("%w: index 0", ErrGap)
	case b.empty():
		at.begins = true
		before.Index = first.Index - 1
	case first.Index > b.last+1:
		return at, fmt.Errorf("%w: log of group %d ends at %d, got entry %d", ErrGap, l.group, b.last, first.Index)
	case first.Index <= b.first:
		at.begins, at.replaces = true, true
		before = storedEntry{cum: b.before}
		before.Index = first.Index - 1
	case first.Index <= b.last:
		at.replaces = true
		if before, err = l.read(first.Index - 1); err != nil {
			return at, err
		}
	}
	at.cum = before.cum
	for i := range entries {
		e := &entries[i]
		if e.Index != before.Index+1 {
			return at, fmt.Errorf("%w: entry %d after %d", ErrGap, e.Index, before.Index)
		}
		if e.Term < before.Term {
			return at, fmt.Errorf("%w: entry %d of term %d after term %d", ErrTermBackwards, e.Index, e.Term, before.Term)
		}
		before.Index, before.Term = e.Index, e.Term
	}
	return at, nil
}

// commitEntries writes the entries and the new tail record in one synced batch.
func (l *Log) commitEntries(entries []Entry, at appendPlan) logBounds {
	next := l.bounds
	size := 256
	for i := range entries {
		size += int(entrySize(&entries[i])) + 16
	}
	b := l.s.logDB.NewBatchWithSize(size)
	if at.replaces {
		from := min(entries[0].Index, l.released.first)
		if !at.begins {
			from = entries[0].Index
		}
		l.s.fail("cannot write log", b.DeleteRange(entryKey(nil, l.group, from), entriesEnd(l.group), nil))
	}
	if at.begins {
		next.first, next.before = entries[0].Index, at.cum
		l.s.fail("cannot write log", b.Set(logKey(l.group, logHead), encodeFixed(next.first, next.before), nil))
	}
	cum := at.cum
	for i := range entries {
		e := &entries[i]
		n := entrySize(e)
		cum += n
		op := b.SetDeferred(entryKeyLen, int(n)-entryKeyLen)
		entryKey(op.Key, l.group, e.Index)
		putEntry(op.Value, e, cum)
		l.s.fail("cannot write log", op.Finish())
	}
	last := &entries[len(entries)-1]
	next.last, next.lastTerm, next.cum = last.Index, last.Term, cum
	l.s.fail("cannot write log", b.Set(logKey(l.group, logTail), encodeFixed(next.last, next.lastTerm, next.cum), nil))
	l.commit("append", b)
	return next
}

// commit commits and syncs a batch. Any error is fatal.
func (l *Log) commit(point string, b *pebble.Batch) {
	disk.Point(l.s.cfg.FS, point+".before")
	l.s.metrics.logBytes.Add(float64(b.Len()))
	l.s.fail("cannot write log", b.Commit(pebble.Sync))
	l.s.fail("cannot write log", b.Close())
	disk.Point(l.s.cfg.FS, point+".synced")
}

// Term returns the current term, or 0 if none was set. It does not block.
func (l *Log) Term() uint64 { return l.hardState().term }

// Vote returns the last vote, if any. It does not block.
func (l *Log) Vote() (term uint64, candidate string, ok bool) {
	h := l.hardState()
	return h.voteTerm, h.candidate, h.voted
}

// Generation returns how many times the group has been reseeded in this data directory. A reseeded replica is a new
// Raft member, so its server ID must include both Identity.Replica and the generation. It does not block.
func (l *Log) Generation() uint32 { return uint32(l.hardState().generation) }

func (l *Log) hardState() hardState {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.hard
}

// SetTerm stores the current term and returns when it is synced. A lower term fails with ErrTermBackwards.
func (l *Log) SetTerm(term uint64) error {
	return l.updateHard("term", func(h *hardState) error {
		if term < h.term {
			return fmt.Errorf("%w: %d after %d", ErrTermBackwards, term, h.term)
		}
		h.term = term
		return nil
	})
}

// SetVote atomically stores a vote and raises the current term to at least term. It returns when that is synced. A term
// below that of the last vote fails with ErrTermBackwards.
func (l *Log) SetVote(term uint64, candidate string) error {
	return l.updateHard("vote", func(h *hardState) error {
		if h.voted && term < h.voteTerm {
			return fmt.Errorf("%w: vote in term %d after %d", ErrTermBackwards, term, h.voteTerm)
		}
		h.voteTerm, h.candidate, h.voted = term, candidate, true
		h.term = max(h.term, term)
		return nil
	})
}

func (l *Log) updateHard(point string, change func(*hardState) error) error {
	leave, err := l.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	l.vmu.Lock()
	defer l.vmu.Unlock()
	if l.damage != nil {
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
		// A group without a watermark is assumed never to have voted, so write one before the first term is used.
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
	l.s.dirty.Store(true)
}
