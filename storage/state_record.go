package storage

import (
	"context"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// SnapshotRecord records that the durable state includes every entry up to Index, so the log can be truncated there.
type SnapshotRecord struct {
	Index         uint64
	Term          uint64
	Version       uint32 // defined by the caller
	Configuration []byte
}

// PutSnapshotRecord replaces the snapshot record, flushes the state, and returns when both are durable. The call can run
// concurrently with commits. It raises the applied index to at least r.Index, because r.Index can be that of a Raft no-op entry,
// which is never applied to the state.
//
// If ctx ends first, the record may still become durable. If r.Index is lower than the previous record's index, the error is
// ErrAppliedBackwards.
func (st *State) PutSnapshotRecord(ctx context.Context, r SnapshotRecord) error {
	leave, err := st.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	if err := st.commitRecord(r); err != nil {
		return err
	}
	disk.Point(st.s.cfg.FS, "record.committed")
	if err := st.s.flushState(ctx); err != nil {
		return err
	}
	disk.Point(st.s.cfg.FS, "record.durable")
	return nil
}

func (st *State) commitRecord(r SnapshotRecord) error {
	st.mu.Lock()
	defer st.mu.Unlock()
	var before SnapshotRecord
	err := st.s.view(st.s.stateDB, metaKey(st.group, metaRecord), func(v []byte) (err error) {
		before, err = parseSnapshotRecord(v)
		return err
	})
	if err != nil && err != ErrNotFound {
		return err
	}
	if r.Index < before.Index {
		return fmt.Errorf("%w: group %d: snapshot record at %d after %d", ErrAppliedBackwards, st.group, r.Index, before.Index)
	}
	b := st.s.stateDB.NewBatch()
	st.s.fail("cannot build batch", b.Set(metaKey(st.group, metaRecord), r.encode(), nil))
	st.commit(b, max(st.applied.Load(), r.Index))
	return nil
}

// SnapshotRecord returns the record that would survive a power loss, or ErrNotFound. It reads from disk. The caller
// owns the result.
func (st *State) SnapshotRecord() (SnapshotRecord, error) {
	leave, err := st.s.enter()
	if err != nil {
		return SnapshotRecord{}, err
	}
	defer leave()
	m, err := st.durableMeta()
	if err == nil && !m.hasRecord {
		err = ErrNotFound
	}
	return m.record, err
}

// stateMetadata is what package storage records about a group's state.
type stateMetadata struct {
	applied     uint64
	record      SnapshotRecord
	hasRecord   bool
	restored    Restored
	hasRestored bool
}

// durableMeta reads the flushed metadata, ignoring the memtables.
func (st *State) durableMeta() (m stateMetadata, err error) {
	it, err := st.s.stateDB.NewIter(&pebble.IterOptions{
		LowerBound:                stateKey(st.group, stateMeta, nil),
		UpperBound:                stateKey(st.group, stateUser, nil),
		OnlyReadGuaranteedDurable: true,
	})
	st.s.fail("cannot read state", err)
	for ok := it.First(); ok && err == nil; ok = it.Next() {
		var value []byte
		if value, err = it.ValueAndErr(); err == nil {
			err = m.parse(it.Key()[prefixLen:], value)
		}
	}
	err = errors.Join(err, it.Error(), it.Close())
	if err != nil {
		err = &CorruptError{Path: st.s.path(disk.StateDir), Remedy: remedyState,
			Err: fmt.Errorf("state of group %d: %w", st.group, err)}
	}
	return m, err
}

func (m *stateMetadata) parse(name, value []byte) (err error) {
	if len(name) != 1 {
		return errRecord
	}
	switch name[0] {
	case metaApplied:
		err = parseFixed(value, &m.applied)
	case metaRecord:
		m.record, err = parseSnapshotRecord(value)
		m.hasRecord = true
	case metaRestored:
		m.restored, err = parseRestored(value)
		m.hasRestored = true
	}
	return err
}

// watermark returns the applied index to record in the watermark file. Open reports damage if it finds the state's applied index
// below the recorded one.
//
// The result is normally the durable applied index. But an import or State.discard can lower the applied index on purpose, so
// both first set watermarkLimit, which caps the result.
func (st *State) watermark() (uint64, error) {
	m, err := st.durableMeta()
	return min(m.applied, st.watermarkLimit.Load()), err
}
