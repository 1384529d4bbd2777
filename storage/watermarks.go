package storage

import (
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
	"github.com/posthouse/posthouse/storage/tick"
)

// The watermark file records how much data has been synced, so that Open can distinguish damage from the effects of a crash. The
// logs and the database cannot show the difference themselves: damage at the end of a segment looks like a torn write, and a
// truncated manifest (Pebble's list of tables) looks like an older manifest.
//
// A watermark is a lower bound. It is raised after the data is synced, and durably lowered before data is removed, so intact data
// is never below its watermark. For example, suppose that a log's watermark is index 100, and Open finds an unreadable record. At
// index 101, the record may be a torn write. At index 98, the record had been synced, so the log is damaged.
//
// An update takes one sync, and a torn update leaves the previous watermarks; see slotFormat.
var watermarkFormat = slotFormat{name: disk.Watermarks, magic: "PHMARKS1", size: 64 << 10}

// watermark records what one Raft group has synced.
type watermark struct {
	generation uint64 // number of times that the log has been discarded, as by Log.Reseed
	index      uint64 // index of the last entry
	term       uint64 // term of the last entry
	current    uint64 // the group's current Raft term
	applied    uint64 // durable applied index of the state
}

// exceeds reports whether a log that ends at (index, term) is below the watermark. Terms are compared first, because Raft may
// replace the tail of a log with a shorter tail from a newer term.
func (m watermark) exceeds(index, term uint64) bool {
	return term < m.term || (term == m.term && index < m.index)
}

// watermarkSet is the content of the watermark file.
type watermarkSet struct {
	groups   map[uint32]watermark
	manifest manifestWatermark // name and synced size of Pebble's manifest; zero if unknown
}

func (s watermarkSet) equal(o watermarkSet) bool {
	return maps.Equal(s.groups, o.groups) && s.manifest == o.manifest
}

func (s watermarkSet) encode() []byte {
	b := make([]byte, 0, 1024)
	b = append(append(b, byte(len(s.manifest.name))), s.manifest.name...)
	b = binary.BigEndian.AppendUint64(b, uint64(s.manifest.size))
	b = binary.BigEndian.AppendUint32(b, uint32(len(s.groups)))
	for _, g := range slices.Sorted(maps.Keys(s.groups)) {
		m := s.groups[g]
		b = binary.BigEndian.AppendUint32(b, g)
		for _, n := range []uint64{m.generation, m.index, m.term, m.current, m.applied} {
			b = binary.BigEndian.AppendUint64(b, n)
		}
	}
	return b
}

func decodeWatermarks(b []byte) (watermarkSet, error) {
	r := reader{b: b}
	s := watermarkSet{groups: make(map[uint32]watermark)}
	s.manifest = manifestWatermark{name: string(r.take(int(r.byte()))), size: int64(r.uint64())}
	for range r.uint32() {
		if r.err != nil {
			break
		}
		g := r.uint32()
		s.groups[g] = watermark{generation: r.uint64(), index: r.uint64(), term: r.uint64(), current: r.uint64(), applied: r.uint64()}
	}
	return s, r.err
}

// watermarkFile is the open watermark file.
type watermarkFile struct {
	requested atomic.Uint64 // number of calls of update so far

	io    sync.Mutex // guards the fields below
	slots *slotFile
	last  watermarkSet
	// Lets concurrent calls of update share a write. The calls are numbered by m.requested, and the file already includes the
	// changes of all calls up to this number.
	covered uint64
}

func createWatermarks(fs vfs.FS, dir string) error {
	return watermarkFormat.create(fs, dir, 1, watermarkSet{}.encode())
}

func openWatermarks(fs vfs.FS, dir string) (*watermarkFile, error) {
	slots, content, err := watermarkFormat.open(fs, dir)
	if err != nil {
		return nil, err
	}
	m := &watermarkFile{slots: slots}
	if m.last, err = decodeWatermarks(content); err != nil {
		return nil, errors.Join(&CorruptError{Path: slots.path, Remedy: remedyNewReplica, Err: err}, slots.close())
	}
	return m, nil
}

// update collects the current watermarks from the callback, and writes and syncs them if they have changed. The callback runs
// with m.io held, so that an older set never overwrites a newer set. Concurrent calls share one write, so their callbacks must be
// equivalent.
func (m *watermarkFile) update(gather func(before watermarkSet) (watermarkSet, error)) error {
	request := m.requested.Add(1)
	m.io.Lock()
	defer m.io.Unlock()
	if m.slots.err != nil {
		return m.slots.err
	}
	if m.covered >= request {
		return nil // another group's write included this change
	}
	requested := m.requested.Load()
	next, err := gather(m.last)
	if err != nil || next.equal(m.last) {
		return err
	}
	if err := m.slots.write(next.encode()); err != nil {
		return err
	}
	m.last = next
	m.covered = requested
	return nil
}

// get returns the stored watermark of a group.
func (m *watermarkFile) get(group uint32) watermark {
	m.io.Lock()
	defer m.io.Unlock()
	return m.last.groups[group]
}

func (m *watermarkFile) close() error {
	m.io.Lock()
	defer m.io.Unlock()
	return m.slots.close()
}

// watermarkLoop updates the watermarks once per Config.WatermarkInterval while data changes. To limit the load on a slow disk,
// each update is followed by a cooldown of ten times the update's duration: after an update that took 50 ms, the next update
// waits at least 500 ms.
func (s *Store) watermarkLoop() {
	var cooldownUntil time.Time
	for {
		select {
		case <-s.ctx.Done():
			return
		case <-s.dirty:
		}
		if !tick.Sleep(s.ctx, max(tick.Until(s.cfg.WatermarkInterval), time.Until(cooldownUntil))) {
			return
		}
		// Clear the signal, because this update includes the changes that were made during the sleep. A change during the update
		// sets the signal again.
		select {
		case <-s.dirty:
		default:
		}
		start := time.Now()
		s.fail("cannot write votes", s.votes.mirror())
		s.fail("cannot write watermarks", s.updateWatermarks())
		cooldownUntil = time.Now().Add(10 * time.Since(start))
	}
}

// markDirty schedules an update of the watermarks. It does not block.
func (s *Store) markDirty() { tick.Wake(s.dirty) }

func (s *Store) updateWatermarks() error {
	return s.watermarks.update(func(before watermarkSet) (watermarkSet, error) {
		next := s.withCurrentManifest(before)
		s.mu.Lock()
		logs, states := maps.Clone(s.logs), maps.Clone(s.states)
		s.mu.Unlock()
		for g, l := range logs {
			m := l.watermark()
			m.applied = next.groups[g].applied // Keep the stored value. The loop below updates it if the group's state is open.
			// Do not add an all-zero watermark for a log that was opened but never written. But do overwrite an existing
			// watermark, even with zeros.
			if _, existed := next.groups[g]; existed || m != (watermark{}) {
				next.groups[g] = m
			}
		}
		for g, st := range states {
			applied, err := st.watermark()
			if err != nil {
				return next, err
			}
			if m := next.groups[g]; m.applied != applied {
				m.applied = applied
				next.groups[g] = m
			}
		}
		return next, nil
	})
}

// updateManifestWatermark updates only the manifest's watermark, for use after the database is closed.
func (s *Store) updateManifestWatermark() error {
	return s.watermarks.update(func(before watermarkSet) (watermarkSet, error) { return s.withCurrentManifest(before), nil })
}

func (s *Store) withCurrentManifest(before watermarkSet) watermarkSet {
	next := watermarkSet{groups: maps.Clone(before.groups), manifest: before.manifest}
	if m, ok := s.fs.manifestOf(s.path(disk.StateDir)); ok {
		next.manifest = m
	}
	return next
}
