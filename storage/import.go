package storage

import (
	"context"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// tableBytes is the size at which an Import closes a Pebble table and starts the next.
const tableBytes = 32 << 20

// Restored identifies the export that a state was imported from.
type Restored struct {
	ID    [16]byte
	Index uint64
}

// Import installs a Raft snapshot or a backup: it replaces a group's state with a copy (an Export) that arrives in chunks. Put
// stages each chunk, which means writing the chunk to disk beside the current state. Finish then atomically replaces the state
// with the staged data. An Import is not safe for concurrent use.
//
// Chunks are written directly into Pebble tables, so each byte is written once. A table is closed when it reaches 32 MiB. An
// interrupted import resumes after the last closed table, unless the Store was closed meanwhile; see staging.go.
//
// Import does not verify the tables after writing them. Pebble rejects a missing or truncated table when it ingests the tables
// (adds them to the database). Other damage is found by the block checksums, as in any table of the state: when the block is
// read, or by the scrub (the periodic scan for corruption).
type Import struct {
	st         *State
	dir        string
	tableBytes int64
	// progress records how much is staged. State.staged points to the same value, so that a later Import can resume.
	progress *progress
	pos      exportPosition // the position after the last accepted chunk
	w        *sstable.Writer
	err      error // err is the first staging error. Later calls return it too, because the staged files are in an unknown state.
	closed   bool
}

// Import starts or resumes the import of the export that h describes. It removes the staged files of any other export.
// A group can have only one open Import.
func (st *State) Import(h Header) (*Import, error) {
	if err := h.validate(); err != nil {
		return nil, err
	}
	leave, err := st.s.enter()
	if err != nil {
		return nil, err
	}
	defer leave()
	im := &Import{st: st, dir: st.stagingDir(), tableBytes: st.s.tableBytes}
	st.s.mu.Lock()
	if st.importer != nil {
		st.s.mu.Unlock()
		return nil, fmt.Errorf("group %d: an import is already in progress", st.group)
	}
	st.importer = im
	st.s.mu.Unlock()
	if err := im.open(h); err != nil {
		im.end()
		return nil, fmt.Errorf("import of group %d: %w", st.group, err)
	}
	return im, nil
}

// open resumes from the staged files if they belong to the export h, and otherwise starts over with an empty directory.
func (im *Import) open(h Header) error {
	st := im.st
	found, err := exists(st.s.fs, im.dir)
	if err != nil {
		return err
	}
	switch {
	case st.staged == nil || !found:
		// There is no earlier import, or an operator has removed the staged files.
	case st.staged.header != h:
		st.s.cfg.Logger.Info(stagedRemoved, "dir", im.dir, "reason", "a different export was offered")
	default:
		im.progress = st.staged
		im.pos = st.staged.pos
		// A disk error may have left an incomplete table. Remove the table; the caller requests its chunks again.
		if err := st.s.fs.Remove(im.path(tableName(im.progress.tables))); !isNotExist(err) {
			return err
		}
		return nil
	}
	if err := st.removeStaged(); err != nil && !isNotExist(err) {
		return err
	}
	if err := st.s.fs.MkdirAll(im.dir, privateDirectory); err != nil {
		return err
	}
	im.progress = &progress{header: h}
	st.staged = im.progress
	return nil
}

// Next returns the number of the next chunk to pass to Put. A resumed import starts above zero.
func (im *Import) Next() uint64 { return im.pos.number }

// Staged returns the size in bytes of the tables that have been completed.
func (im *Import) Staged() int64 { return im.progress.bytes }

// Done reports whether the last chunk has been staged, so that Finish can be called.
func (im *Import) Done() bool { return im.progress.complete }

// Put stages the chunk with the number Next, and reports whether that chunk was the last. Put blocks for disk I/O.
//
// A damaged or out-of-order chunk fails with ErrChunk. A chunk that would leave less than an eighth of Config.FullSpace free
// fails with ErrNoSpace. Neither error changes anything. After any other error the Import must be closed.
func (im *Import) Put(chunk []byte) (done bool, err error) {
	leave, err := im.st.s.enter()
	if err != nil {
		return false, err
	}
	defer leave()
	switch {
	case im.err != nil:
		return false, im.err
	case im.closed:
		return false, ErrClosed
	case im.progress.complete:
		return false, fmt.Errorf("%w: the last chunk was already received", ErrChunk)
	}
	c, err := openChunk(chunk, im.progress.header, im.pos)
	if err != nil {
		return false, err
	}
	next, err := c.verify(im.pos)
	if err != nil {
		return false, err
	}
	s := im.st.s
	// Refuse the chunk while some space is left. A full disk would block the writes of all the node's groups.
	if space := s.PollSpace(); space.Total > 0 && space.Free-int64(len(chunk)) < s.cfg.FullSpace/8 {
		return false, fmt.Errorf("import of group %d: %w: %d bytes are free", im.st.group, ErrNoSpace, space.Free)
	}
	last := c.last
	if im.err = im.stage(c, next); im.err != nil {
		im.err = fmt.Errorf("import of group %d: %w", im.st.group, im.err)
	}
	return last && im.err == nil, im.err
}

// stage writes the keys of a verified chunk to the current table. Tables end only between chunks, so that an import can
// resume at a chunk.
func (im *Import) stage(c *chunkReader, next exportPosition) error {
	for key, value, ok := c.next(); ok; key, value, ok = c.next() {
		if im.w == nil {
			if err := im.beginTable(tableName(im.progress.tables)); err != nil {
				return err
			}
		}
		if err := im.w.Set(stateKey(im.st.group, key[0], key[1:]), value); err != nil {
			return err
		}
	}
	im.pos = next
	if c.last || (im.w != nil && int64(im.w.Raw().EstimatedSize()) >= im.tableBytes) {
		return im.checkpoint(c.last)
	}
	return nil
}

func (im *Import) beginTable(name string) error {
	f, err := im.st.s.fs.Create(im.st.s.fs.PathJoin(im.dir, name), vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	o := im.st.s.stateOptions()
	o.EnsureDefaults()
	const lowest = 6 // Pebble's bottom level, which will most likely hold the table
	im.w = sstable.NewWriter(objstorageprovider.NewFileWritable(f), o.MakeWriterOptions(lowest, im.st.s.stateDB.TableFormat()))
	return nil
}

// endTable syncs and closes the current table. The sync is needed because Pebble does not sync the tables that it ingests.
func (im *Import) endTable() error {
	w := im.w
	im.w = nil
	return w.Close()
}

// checkpoint closes the current table and records the progress, so that the import can resume after the accepted chunks.
func (im *Import) checkpoint(complete bool) error {
	if w := im.w; w != nil {
		if err := im.endTable(); err != nil {
			return err
		}
		table, err := w.Metadata()
		if err != nil {
			return err
		}
		im.progress.tables++
		im.progress.bytes += int64(table.Size)
	}
	im.progress.pos = im.pos
	im.progress.complete = complete
	im.point("import.table")
	return nil
}

// Finish atomically and durably replaces the group's keys and applied index with the export's. In the same step it stores r as
// the snapshot record, and a Restored value that identifies the export. r.Index must not exceed the export's index. Finish blocks
// for disk I/O, and closes the Import on success. If Pebble cannot ingest the staged files, for example because of damage, Finish
// removes the files and the import must restart.
//
// No commit may run concurrently, and the group's Iters must be closed. Finish closes the group's Exports.
func (im *Import) Finish(ctx context.Context, r SnapshotRecord) error {
	leave, err := im.st.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	h := im.progress.header
	switch {
	case im.err != nil:
		return im.err
	case im.closed:
		return ErrClosed
	case !im.progress.complete:
		return fmt.Errorf("import of group %d: chunk %d is missing", im.st.group, im.pos.number)
	case r.Index > h.Index:
		return fmt.Errorf("import of group %d: snapshot record index %d exceeds the state's index %d", im.st.group, r.Index, h.Index)
	}
	if err := im.stageMeta(r); err != nil {
		im.err = fmt.Errorf("import of group %d: %w", im.st.group, err)
		return im.err
	}
	paths := []string{im.path(metaName)}
	for i := range im.progress.tables {
		paths = append(paths, im.path(tableName(i)))
	}
	switch err := im.st.replace(ctx, paths, Restored{ID: h.ID, Index: h.Index}); {
	case errors.Is(err, errStaged):
		// The state is unchanged. Remove the staged files so that the next Import starts over.
		im.err = fmt.Errorf("import of group %d: %w", im.st.group, err)
		im.st.s.cfg.Logger.Warn(stagedRemoved, "dir", im.dir, errAttr(err))
		return errors.Join(im.err, im.st.removeStaged())
	case err != nil:
		return err // ctx ended before the replacement began, so Finish can be called again
	}
	im.point("import.replaced")
	// The import has taken effect, so a failure to clean up is only logged. The next Open removes the files.
	if err := im.st.removeStaged(); err != nil {
		im.st.s.cfg.Logger.Warn("cannot remove the staged files of a finished import", "dir", im.dir, errAttr(err))
	}
	im.point("import.cleaned")
	im.end()
	return nil
}

// stageMeta writes the group's metadata as an additional table, so that metadata and keys are ingested atomically.
func (im *Import) stageMeta(r SnapshotRecord) error {
	h := im.progress.header
	if err := im.beginTable(metaName); err != nil {
		return err
	}
	group := im.st.group
	err := errors.Join( // in key order
		im.w.Set(metaKey(group, metaApplied), encodeFixed(h.Index)),
		im.w.Set(metaKey(group, metaRecord), r.encode()),
		im.w.Set(metaKey(group, metaRestored), Restored{ID: h.ID, Index: h.Index}.encode()),
	)
	return errors.Join(err, im.endTable())
}

// errStaged indicates that Pebble rejected the staged tables. The state is unchanged.
var errStaged = errors.New("staged files are damaged")

// replace atomically replaces all of the group's data with the given tables. From then on, the payloads of the entries up to
// restored.Index are read from the state database, and never from the Raft log's segment files.
//
// If the error is ctx's cause or errStaged, the old state is still in place. Other failures terminate the process.
func (st *State) replace(ctx context.Context, tables []string, restored Restored) error {
	applied := restored.Index
	defer st.endExports()()
	st.collectMu.Lock()
	defer st.collectMu.Unlock()
	st.mu.Lock()
	defer st.mu.Unlock()
	if err := ctx.Err(); err != nil {
		return context.Cause(ctx)
	}
	// Open reports damage if the state's applied index is below the watermark, a lower bound that is stored separately. The
	// imported state may have a lower applied index than the old state, so lower the watermark first. Otherwise a crash just
	// after the ingestion would make the new state look damaged.
	st.watermarkLimit.Store(applied)
	st.s.fail("cannot write watermarks", st.s.updateWatermarks())
	disk.Point(st.s.cfg.FS, "import.before")
	lower, upper := stateSpan(st.group)
	span := pebble.KeyRange{Start: lower, End: upper}
	_, err := st.s.stateDB.IngestAndExcise(context.WithoutCancel(ctx), tables, nil, nil, span)
	if err != nil {
		// Although Pebble has reported an error, the ingestion may have taken effect. It is atomic, so either the old or the new
		// state is in place, and the durable metadata shows which. That answer is reliable, because a failed write to Pebble's
		// manifest would have terminated the process.
		m, e := st.durableMeta()
		// The import can restart only if the old state is certainly still in place. Otherwise the error is fatal.
		unchanged := e == nil && (!m.hasRestored || m.restored.ID != restored.ID)
		if unchanged {
			st.watermarkLimit.Store(^uint64(0))
			return fmt.Errorf("%w: %w", errStaged, err)
		}
	}
	st.s.fail("cannot replace state", err)
	disk.Point(st.s.cfg.FS, "import.ingested")
	// The caller is about to rely on the new state, so confirm that the state would survive a power loss.
	m, err := st.durableMeta()
	if err == nil && (m.applied != applied || !m.hasRestored) {
		err = fmt.Errorf("state of group %d: replaced with index %d, but the durable index is %d", st.group, applied, m.applied)
	}
	st.s.fail("cannot replace state", err)
	st.applied.Store(applied)
	st.restored.Store(&restored)
	st.collector = collector{st: st} // Reset the collector (collect.go), because what it has measured describes the old state.
	st.watermarkLimit.Store(^uint64(0))
	st.s.markDirty()
	return nil
}

// Close closes the Import but keeps the staged files, so that State.Import can resume for as long as the Store is open. Close is
// idempotent.
func (im *Import) Close() error {
	return im.closeWith(func() error {
		switch {
		case im.w == nil:
			return nil
		case im.err != nil:
			// After an error the table may be incomplete. Close it without counting it in im.progress, so that Import.open
			// removes it.
			return im.endTable()
		}
		return im.checkpoint(im.progress.complete)
	})
}

// Abort closes the Import and removes its staged files.
func (im *Import) Abort() error {
	return im.closeWith(func() (err error) {
		if im.w != nil {
			err = im.endTable()
		}
		return errors.Join(err, im.st.removeStaged())
	})
}

// closeWith calls cleanup and closes the Import, unless the Import is already closed. cleanup is skipped if the Store is closed.
func (im *Import) closeWith(cleanup func() error) error {
	if im.closed {
		return nil
	}
	defer im.end()
	leave, err := im.st.s.enter()
	if err != nil {
		return err
	}
	defer leave()
	return cleanup()
}

func (im *Import) end() {
	im.closed = true
	im.st.s.mu.Lock()
	im.st.importer = nil
	im.st.s.mu.Unlock()
}

func (im *Import) path(name string) string { return im.st.s.fs.PathJoin(im.dir, name) }
func (im *Import) point(name string)       { disk.Point(im.st.s.cfg.FS, name) }
