package storage

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// State is the replicated state of one group: an ordered key space, and the index of the last applied entry. Keys are compared
// bytewise. All groups share one database, and State adds and removes the group's key prefix internally.
//
// A key can be a reference, whose value points to a payload (a range of bytes) in the log's segment files. A background task, the
// collector, frees the disk space of the payloads that no longer have a reference.
//
// Commits are not synced. After a crash the State is at some earlier commit, and Raft replays the log from there. A State is safe
// for concurrent use, and commits are serialized.
type State struct {
	s     *Store
	group uint32
	log   *Log

	collectMu sync.Mutex // Held while the collector works on this state, and while replacing the state. Acquired before mu.
	collector collector

	mu            sync.Mutex        // held while committing or replacing the state
	deletedRanges []pebble.KeyRange // The key ranges of the references that were deleted since the collector last ran. Guarded by mu.
	// The log entries whose payloads have gained references (Batch.CopyReference) since the collector last ran. Guarded by mu.
	copied   numberRange
	applied  atomic.Uint64
	restored atomic.Pointer[Restored]
	// Caps the state's watermark (the applied index below which Open reports damage) while the state is being replaced or
	// emptied; see State.watermark.
	watermarkLimit atomic.Uint64
	importer       *Import   // guarded by Store.mu
	replacing      bool      // The state is being replaced, so no Export (a copy of the state) may start. Guarded by Store.mu.
	staged         *progress // The progress of the open or interrupted import, or nil. Owned by importer.
}

// loadState reads and validates a group's metadata.
func (s *Store) loadState(group uint32) (*State, error) {
	st := &State{s: s, group: group, log: s.Log(group)}
	st.collector.st = st
	st.watermarkLimit.Store(^uint64(0))
	durable, err := st.durableMeta()
	if err != nil {
		return nil, err
	}
	st.applied.Store(durable.applied)
	if durable.hasRestored {
		st.restored.Store(&durable.restored)
	}
	refuse := func(format string, args ...any) error {
		return &CorruptError{Path: s.path(disk.StateDir), Remedy: remedyState,
			Err: fmt.Errorf("state of group %d: %w", group, fmt.Errorf(format, args...))}
	}
	if durable.hasRecord && durable.applied < durable.record.Index {
		// The snapshot record claims entries that the state has not applied. Raft replays only the entries after the record's
		// index, so the missing entries would never be applied.
		return nil, refuse("applied index %d is below the snapshot record's index %d", durable.applied, durable.record.Index)
	}
	if marked := s.watermarks.get(group).applied; durable.applied < marked {
		// The watermark shows that a higher index had been flushed. A crash never undoes a flush, so the database is damaged.
		return nil, refuse("it was flushed up to index %d, but is now at %d", marked, durable.applied)
	}
	return st, nil
}

// NewBatch returns an empty batch. The caller must close the batch to release its memory.
func (st *State) NewBatch() *Batch { return &Batch{st: st} }

// Get returns a copy of a key's value, or ErrNotFound.
func (st *State) Get(key []byte) (value []byte, err error) {
	err = st.View(key, func(v []byte) error {
		value = append([]byte{}, v...)
		return nil
	})
	return value, err
}

// View calls fn with a key's value, which is valid only during the call. It returns fn's error or ErrNotFound. fn must
// not close the Store.
func (st *State) View(key []byte, fn func(value []byte) error) error {
	leave, err := st.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	return st.s.view(st.s.stateDB, stateKey(st.group, stateUser, key), fn)
}

// view calls fn with a key's value. Errors other than ErrNotFound and fn's own are fatal.
func (s *Store) view(r pebble.Reader, key []byte, fn func(value []byte) error) error {
	value, closer, err := r.Get(key)
	if err == pebble.ErrNotFound {
		return ErrNotFound
	}
	s.fail("cannot read state", err)
	err = fn(value)
	s.fail("cannot read state", closer.Close())
	return err
}

// Iter returns an iterator over the keys in [lower, upper). A nil bound is unbounded. The iterator must be closed.
func (st *State) Iter(lower, upper []byte) (*Iter, error) {
	leave, err := st.s.enter()
	if err != nil {
		return nil, err
	}
	defer leave()
	return st.s.newIter(st.s.stateDB, st.group, lower, upper), nil
}

// Scan calls fn for each key in [lower, upper), in order, until fn returns false. The key and value are valid only
// during the call. fn may read and write the State.
func (st *State) Scan(lower, upper []byte, fn func(key, value []byte) bool) error {
	it, err := st.Iter(lower, upper)
	if err != nil {
		return err
	}
	for ok := it.First(); ok && fn(it.Key(), it.Value()); {
		ok = it.Next()
	}
	st.s.fail("cannot read state", it.Close()) // An error is fatal, because the caller would treat the skipped keys as absent.
	return nil
}

// Applied returns the index of the last commit. It does not block.
func (st *State) Applied() uint64 { return st.applied.Load() }

// DurableApplied returns the applied index that would survive a power loss. It reads from disk.
func (st *State) DurableApplied() (uint64, error) {
	leave, err := st.s.enter()
	if err != nil {
		return 0, err
	}
	defer leave()
	m, err := st.durableMeta()
	return m.applied, err
}

// DiskUsage estimates the bytes that the group's segments and flushed keys take on disk, and how many of these bytes would be
// freed by discarding the log with Log.Reseed. It may read from disk.
func (st *State) DiskUsage() (total, freedByReseed int64, err error) {
	leave, err := st.s.enter()
	if err != nil {
		return 0, 0, err
	}
	defer leave()
	keys, err := st.s.stateDB.EstimateDiskUsage(stateSpan(st.group))
	if err != nil {
		return 0, 0, fmt.Errorf("estimate the size of group %d: %w", st.group, err)
	}
	var segments int64
	for _, g := range st.log.segments() {
		segments += g.size
	}
	total = segments + int64(keys)
	if st.hasReferences() {
		// Reseed discards a state that refers to payloads, together with the segments.
		return total, total, nil
	}
	return total, segments, nil
}

// Restored describes the export (the copy of a state) that this state was imported from, and returns false if there was no
// import. It does not block.
func (st *State) Restored() (Restored, bool) {
	if r := st.restored.Load(); r != nil {
		return *r, true
	}
	return Restored{}, false
}

// Flush makes all earlier commits durable, for every group of the Store. Canceling ctx ends the wait but not the flush.
func (st *State) Flush(ctx context.Context) error {
	leave, err := st.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	return st.s.flushState(ctx)
}

func (s *Store) flushState(ctx context.Context) error {
	disk.Point(s.cfg.FS, "flush.before")
	flushed, err := s.stateDB.AsyncFlush()
	s.fail("cannot flush state", err)
	select {
	case <-flushed:
		disk.Point(s.cfg.FS, "flush.done")
		return nil
	case <-s.failed:
		return s.Err()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (st *State) takeDeletedRanges() []pebble.KeyRange {
	st.mu.Lock()
	defer st.mu.Unlock()
	ranges := st.deletedRanges
	st.deletedRanges = nil
	return ranges
}

// takeCopied returns the range of the entries that have gained references since the last call.
func (st *State) takeCopied() (entries numberRange) {
	st.mu.Lock()
	defer st.mu.Unlock()
	entries = st.copied
	st.copied = numberRange{}
	return entries
}

// discard prepares the state for the deletion of the log's segments, so that no reference points into a deleted segment. It
// empties the state if the state has references, or if always is set. It then flushes in either case, because a crash could
// otherwise bring back a recently deleted reference.
func (st *State) discard(always bool) error {
	defer st.endExports()()
	st.collectMu.Lock()
	defer st.collectMu.Unlock()
	st.mu.Lock()
	defer st.mu.Unlock()
	st.collector = collector{st: st}
	if always || st.hasReferences() {
		// Lower the watermark first. Otherwise Open would find the empty state below the watermark, and report damage.
		st.watermarkLimit.Store(0)
		st.s.fail("cannot write watermarks", st.s.updateWatermarks())
		b := st.s.stateDB.NewBatch()
		lower, upper := stateSpan(st.group)
		st.s.fail("cannot build batch", b.DeleteRange(lower, upper, nil))
		st.commit(b, 0)
		st.restored.Store(nil)
		st.s.deleted.add(lower, upper)
	}
	err := st.s.flushState(context.Background())
	if err == nil {
		// The flush has made any emptying durable, so lift the cap on the watermark.
		st.watermarkLimit.Store(^uint64(0))
	}
	return err
}
