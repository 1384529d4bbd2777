package storage

import (
	"fmt"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Batch collects writes to one group's state, which become visible at Commit. It copies keys and values, and is not
// safe for concurrent use.
type Batch struct {
	st *State
	b  *pebble.Batch // nil while empty
}

// Set sets the value of a key.
func (b *Batch) Set(key, value []byte) {
	op := b.batch().SetDeferred(prefixLen+len(key), len(value))
	b.putKey(op.Key, stateUser, key)
	copy(op.Value, value)
	b.st.s.fail("cannot build batch", op.Finish())
}

// Delete deletes a key if it exists.
func (b *Batch) Delete(key []byte) {
	op := b.batch().DeleteDeferred(prefixLen + len(key))
	b.putKey(op.Key, stateUser, key)
	b.st.s.fail("cannot build batch", op.Finish())
}

// DeleteRange deletes the keys in [lower, upper). A nil bound is unbounded.
func (b *Batch) DeleteRange(lower, upper []byte) {
	end := stateKey(b.st.group, stateEnd, nil)
	if upper != nil {
		end = stateKey(b.st.group, stateUser, upper)
	}
	start := stateKey(b.st.group, stateUser, lower)
	b.st.s.fail("cannot build batch", b.batch().DeleteRange(start, end, nil))
	b.st.s.deleted.add(start, end)
}

// Len returns the size of the batch in bytes.
func (b *Batch) Len() int {
	if b.b == nil {
		return 0
	}
	return b.b.Len()
}

// Commit atomically applies the writes and sets the applied index, without syncing. It blocks if flushing falls behind.
// An empty batch only sets the index. The index may repeat, but a lower one fails with ErrAppliedBackwards.
//
// After a successful Commit the batch is empty and can be reused. After an error it is unchanged.
func (b *Batch) Commit(applied uint64) error {
	st := b.st
	leave, err := st.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	start := time.Now()
	st.mu.Lock()
	defer st.mu.Unlock()
	if now := st.applied.Load(); applied < now {
		return fmt.Errorf("%w: group %d: %d after %d", ErrAppliedBackwards, st.group, applied, now)
	}
	disk.Point(st.s.cfg.FS, "commit.before")
	st.commit(b.batch(), applied)
	b.b = nil
	disk.Point(st.s.cfg.FS, "commit.done")
	st.s.metrics.apply.Observe(time.Since(start).Seconds())
	return nil
}

// commit adds the applied index to b and commits it. st.mu must be held.
func (st *State) commit(b *pebble.Batch, applied uint64) {
	st.s.fail("cannot build batch", b.Set(metaKey(st.group, metaApplied), encodeFixed(applied), nil))
	st.s.metrics.stateBytes.Add(float64(b.Len()))
	st.s.fail("cannot commit batch", b.Commit(pebble.NoSync))
	st.s.fail("cannot commit batch", b.Close())
	st.applied.Store(applied)
}

// Close discards the writes and releases the batch's memory. The batch can be reused.
func (b *Batch) Close() {
	if b.b != nil {
		b.st.s.fail("cannot close batch", b.b.Close())
		b.b = nil
	}
}

func (b *Batch) batch() *pebble.Batch {
	if b.b == nil {
		b.b = b.st.s.stateDB.NewBatch()
	}
	return b.b
}

func (b *Batch) putKey(dst []byte, kind byte, key []byte) {
	putPrefix(dst, b.st.group, kind)
	copy(dst[prefixLen:], key)
}
