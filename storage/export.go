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

// Export is a copy of a group's state at one applied index: the keys, and the live payloads (the bytes of log entries that keys
// still point to). The caller reads the copy in checksummed chunks while commits continue. The Store closes an Export that is
// unused for Config.ExportIdle, or sooner if disk space is needed or the state is replaced.
//
// An Export reads from a pebble.EventuallyFileOnlySnapshot, which after a flush only pins a set of tables. A plain snapshot would
// keep deleted keys alive through compactions, and a checkpoint would leak a directory after a crash. The chosen design costs
// disk space: tables that are replaced and segments that become obsolete stay on disk until the export is closed.
type Export struct {
	s      *Store
	st     *State
	header Header

	mu       sync.Mutex
	snap     *pebble.EventuallyFileOnlySnapshot
	starts   []exportPosition // start of each chunk known so far
	ended    bool             // the last element of starts is the end of the export
	lastUsed time.Time
	err      error
}

// Export starts an export of the state, and waits for a flush. The caller must close the result.
func (st *State) Export(ctx context.Context) (*Export, error) {
	e, err := st.StartExport()
	if err != nil {
		return nil, err
	}
	if err := st.Flush(ctx); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	return e, nil
}

// StartExport is like Export but does not flush, so it is quick enough to call between two commits. The caller should call Flush
// soon afterwards, because until then the export keeps deleted keys alive. While the state is being replaced, the error is
// ErrExportGone.
func (st *State) StartExport() (*Export, error) {
	leave, err := st.s.enter()
	if err != nil {
		return nil, err
	}
	defer leave()
	e := &Export{s: st.s, st: st, lastUsed: time.Now(), starts: make([]exportPosition, 1), header: Header{Version: layoutVersion}}
	rand.Read(e.header.ID[:])
	if err := e.start(); err != nil {
		return nil, errors.Join(err, e.Close())
	}
	return e, nil
}

func (e *Export) start() error {
	s, group := e.s, e.st.group
	lower, upper := stateSpan(group)
	e.mu.Lock()
	defer e.mu.Unlock()
	// The collector (collect.go) deletes no segment of a state that has a registered export. Register before taking the snapshot,
	// so that every segment that the snapshot points into stays on disk.
	s.mu.Lock()
	replacing := e.st.replacing
	s.exports[e] = struct{}{}
	s.mu.Unlock()
	if replacing {
		e.err = ErrExportGone
		return e.err
	}
	e.snap = s.stateDB.NewEventuallyFileOnlySnapshot([]pebble.KeyRange{{Start: lower, End: upper}})
	err := s.view(e.snap, metaKey(group, metaApplied), func(v []byte) error { return parseFixed(v, &e.header.Index) })
	if err == ErrNotFound {
		return nil // nothing has been applied, so the index is 0
	}
	return err
}

// endExports closes the state's exports, because their payloads are about to be discarded. StartExport fails until the returned
// function is called. The caller must not hold st.mu.
func (st *State) endExports() (resume func()) {
	set := func(replacing bool) {
		st.s.mu.Lock()
		defer st.s.mu.Unlock()
		st.replacing = replacing
	}
	set(true)
	for _, e := range st.s.openExports() {
		if e.st == st {
			st.s.fail("cannot close export", e.Close())
		}
	}
	return func() { set(false) }
}

// KeepAlive resets the export's idle time, so that the Store does not close the export after Config.ExportIdle.
func (e *Export) KeepAlive() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.lastUsed = time.Now()
}

// Header returns the export's ID and index.
func (e *Export) Header() Header { return e.header }

// Chunk reads chunk n, counting from 0, and reports whether the chunk is the last. A chunk has about 1 MiB, or more if a single
// value is larger. The caller owns the result.
//
// n may be at most one more than the highest chunk read so far. Reading a chunk again returns the same bytes. After the export is
// closed, the error is ErrExportGone.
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
		// This is the first read of the chunk, so record where the next chunk starts.
		e.starts = append(e.starts, next)
		e.ended = last
	}
	return chunk, last, nil
}

// build reads the chunk that starts at p. An export has two parts:
//  1. The keys that the application has set, and the summaries that list each entry's references (see references.go), exactly as
//     stored.
//  2. Each live payload once, whether it is stored in a segment or in the state database.
func (e *Export) build(p exportPosition) (chunk []byte, next exportPosition, last bool) {
	st := e.st
	c := newChunk(e.header, p)
	var rest []byte // the first key of the next chunk
	add := func(key, value []byte) (more bool, err error) {
		if len(c.b) >= chunkBytes {
			rest = slices.Clone(key)
		} else {
			c.add(key[groupLen:], value)
		}
		return rest == nil, nil
	}
	start := p.key
	if start == nil {
		start = stateKey(st.group, stateUser, nil)
	}
	// Continue with part 1, unless an earlier chunk has finished it.
	if start[groupLen] != statePayload {
		st.scan(e.snap, start, stateKey(st.group, statePayload, nil), add)
		start = payloadKey(st.group, 0, 0)
	}
	// Part 2. Most payloads are in segments and have no key of their own, so find the payloads through the keys that point to
	// them.
	for from := parsePayloadKey(start); rest == nil && from.Index <= e.header.Index; {
		w := st.readWindow(e.snap, from.Index, e.header.Index)
		// Skip the payloads that were already sent, because the previous chunk may have ended in the middle of an entry.
		skip, _ := slices.BinarySearchFunc(w.live, from, comparePointers)
		live := w.live[skip:]
		for i, payload := range st.readPayloads(e.snap, live) {
			// An empty payload need not be stored, so it is not sent.
			if rest == nil && len(payload) > 0 {
				_, _ = add(payloadKey(st.group, live[i].Index, live[i].Offset), payload)
			}
		}
		from = Pointer{Index: w.last + 1}
	}
	chunk, sum := c.finish(p, rest == nil)
	return chunk, p.after(sum, uint64(c.count), c.bytes, rest), rest == nil
}

// Err returns ErrExportGone if the export is closed, and nil otherwise. It waits for a concurrent Chunk.
func (e *Export) Err() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.err
}

// Close releases the export. It is idempotent.
func (e *Export) Close() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.s.mu.Lock()
	// Unregister only while holding e.mu. Unregistering lets the collector delete segments, which a Chunk in progress may still
	// need.
	delete(e.s.exports, e)
	e.s.mu.Unlock()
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

// expireExports closes exports to free the files that they pin. It closes:
//   - an export that has been idle for Config.ExportIdle, or for a tenth of that time at SpaceFull;
//   - every export, while a write is waiting for disk space.
//
// SpaceFull alone does not close an export that is in use, because a backlog that fills every disk must still be copied to a
// replacement node.
func (s *Store) expireExports() {
	space := s.Space()
	maxIdle := s.cfg.ExportIdle
	full := space.Level == SpaceFull
	if full {
		maxIdle /= 10
	}
	for _, e := range s.openExports() {
		if idle := e.idle(); space.Waiting || idle > maxIdle {
			s.cfg.Logger.Warn("closing an export that is idle or holds needed disk space",
				"group", e.st.group, "index", e.header.Index, "idle", idle, "disk_full", full)
			s.fail("cannot close export", e.Close())
		}
	}
}

func (s *Store) openExports() []*Export {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.exports))
}

func (s *Store) isExporting(st *State) bool {
	return slices.ContainsFunc(s.openExports(), func(e *Export) bool { return e.st == st })
}

func (s *Store) closeExports() (err error) {
	for _, e := range s.openExports() {
		err = errors.Join(err, e.Close())
	}
	return err
}
