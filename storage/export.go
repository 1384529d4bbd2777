package storage

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
)

// Export is a copy of a group's keys at one applied index, read in checksummed chunks while commits continue. It is
// closed automatically after Config.ExportIdle without use, or when the disk is full.
//
// It reads from Pebble's eventually file-only snapshot, which after a flush only pins a set of tables. A plain snapshot
// would keep deleted keys alive through compactions, and a checkpoint would leak a directory after a crash. The cost is
// the space of the tables that are replaced during the export.
type Export struct {
	s      *Store
	group  uint32
	header Header

	mu       sync.Mutex
	snap     *pebble.EventuallyFileOnlySnapshot
	starts   []exportPosition // start of each chunk known so far
	ended    bool             // the last element of starts is the end of the export
	lastUsed time.Time
	err      error
}

// Export starts an export of the state. It waits for a flush.
func (st *State) Export(ctx context.Context) (*Export, error) {
	leave, err := st.s.enter()
	if err != nil {
		return nil, err
	}
	defer leave()
	lower, upper := stateSpan(st.group)
	e := &Export{
		s: st.s, group: st.group, lastUsed: time.Now(), starts: make([]exportPosition, 1),
		header: Header{Version: layoutVersion},
		snap:   st.s.stateDB.NewEventuallyFileOnlySnapshot([]pebble.KeyRange{{Start: lower, End: upper}}),
	}
	rand.Read(e.header.ID[:])
	if err := st.s.flushState(ctx); err != nil {
		return nil, errors.Join(err, e.snap.Close())
	}
	err = st.s.view(e.snap, metaKey(st.group, metaApplied), func(v []byte) error { return parseFixed(v, &e.header.Index) })
	if err != nil && err != ErrNotFound {
		return nil, errors.Join(err, e.snap.Close())
	}
	st.s.mu.Lock()
	defer st.s.mu.Unlock()
	st.s.exports[e] = struct{}{}
	return e, nil
}

// Header returns the export's ID and index.
func (e *Export) Header() Header { return e.header }

// Chunk reads chunk n, counting from 0, and reports whether it is the last. A chunk has about 1 MiB, or more if one
// value is larger. The caller owns the result.
//
// n may be at most one more than the highest chunk read so far. Reading a chunk again returns the same bytes. After the
// export is closed, the error is ErrExportGone.
func (e *Export) Chunk(n uint64) (chunk []byte, last bool, err error) {
	leave, err := e.s.enter()
	if err != nil {
		return nil, false, err
	}
	defer leave()
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.err != nil {
		return nil, false, e.err
	}
	known := uint64(len(e.starts))
	if e.ended {
		known--
	}
	if n >= known {
		return nil, false, fmt.Errorf("%w: chunk %d of %d", ErrNotFound, n, known)
	}
	e.lastUsed = time.Now()
	chunk, next, last := e.build(e.starts[n])
	if n+1 == uint64(len(e.starts)) {
		e.starts = append(e.starts, next)
		e.ended = last
	}
	return chunk, last, nil
}

func (e *Export) build(p exportPosition) (chunk []byte, next exportPosition, last bool) {
	it := e.s.newIter(e.snap, e.group, p.key, nil)
	c := newChunk(e.header, p)
	ok := it.First()
	for ; ok && len(c.b) < chunkBytes; ok = it.Next() {
		c.add(it.Key(), it.Value())
	}
	var key []byte
	if ok {
		key = append(key, it.Key()...)
	}
	e.s.fail("cannot read state", it.Close())
	chunk, sum := c.finish(p, !ok)
	return chunk, p.after(sum, uint64(c.count), c.bytes, key), !ok
}

// Err returns ErrExportGone if the export is closed, and nil otherwise. It waits for a concurrent Chunk.
func (e *Export) Err() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.err
}

// Close releases the export. It is idempotent.
func (e *Export) Close() error {
	e.s.mu.Lock()
	delete(e.s.exports, e)
	e.s.mu.Unlock()
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.err != nil {
		return nil
	}
	e.err = ErrExportGone
	return e.snap.Close()
}

func (e *Export) idle() time.Duration {
	e.mu.Lock()
	defer e.mu.Unlock()
	return time.Since(e.lastUsed)
}

// expireExports closes idle exports, and all exports when the disk is full, to free the tables that they pin.
func (s *Store) expireExports() {
	full := s.Space().Level == SpaceFull
	for _, e := range s.openExports() {
		if idle := e.idle(); full || idle > s.cfg.ExportIdle {
			s.cfg.Logger.Warn("closing an export that is idle or holds needed disk space",
				"group", e.group, "index", e.header.Index, "idle", idle, "disk_full", full)
			s.fail("cannot close export", e.Close())
		}
	}
}

func (s *Store) openExports() []*Export {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.exports))
}

func (s *Store) closeExports() (err error) {
	for _, e := range s.openExports() {
		err = errors.Join(err, e.Close())
	}
	return err
}
