package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"strconv"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Names in the staging directory of a group: staging/<group in hex>/.
const (
	progressName = "progress"
	metaName     = "meta.sst"
)

func tableName(n uint32) string { return fmt.Sprintf("%08d.sst", n) }

func (s *Store) stagingOf(group uint32) string {
	return s.fs.PathJoin(s.cfg.Dir, disk.StagingDir, fmt.Sprintf("%08x", group))
}

// progress is how far an import has come, durably.
type progress struct {
	header   Header
	at       dumpPosition // behind the last chunk that is in a table
	tables   []stagedTable
	complete bool
}

// stagedTable is what a table that is closed must be when an import goes on: nobody reads it before it is part of the state.
type stagedTable struct {
	size int64
	sum  uint64
}

// progressVersion: 2 has size and checksum of each table. What another version staged is begun anew.
const progressVersion = 2

func (p progress) write(fs vfs.FS, dir string) error {
	b := p.header.Append([]byte{progressVersion})
	for _, n := range []uint64{p.at.number, p.at.chain, p.at.keys, p.at.bytes} {
		b = binary.BigEndian.AppendUint64(b, n)
	}
	b = binary.BigEndian.AppendUint32(b, uint32(len(p.tables)))
	for _, t := range p.tables {
		b = binary.BigEndian.AppendUint64(b, uint64(t.size))
		b = binary.BigEndian.AppendUint64(b, t.sum)
	}
	if p.complete {
		b = append(b, 1)
	} else {
		b = append(b, 0)
	}
	return replaceFile(fs, dir, progressName, seal(append(b, p.at.key...)))
}

func readProgress(fs vfs.FS, dir string) (p progress, err error) {
	b, err := readFile(fs, fs.PathJoin(dir, progressName))
	if err != nil {
		return p, err
	}
	if b, err = unseal(b); err != nil {
		return p, err
	}
	r := reader{b: b}
	if v := r.byte(); v != progressVersion {
		return p, errRecord
	}
	if p.header, err = ParseHeader(r.take(headerLen + 8)); err != nil {
		return p, err
	}
	p.at = dumpPosition{number: r.uint64(), chain: r.uint64(), keys: r.uint64(), bytes: r.uint64()}
	for range r.uint32() {
		if r.err != nil {
			return p, r.err
		}
		p.tables = append(p.tables, stagedTable{size: int64(r.uint64()), sum: r.uint64()})
	}
	p.complete = r.byte() == 1
	p.at.key = append([]byte(nil), r.b...)
	return p, r.err
}

// verifyTables says what is wrong with the tables that a progress speaks of: their sizes, and, unless only those are asked for, their
// checksums.
func (p progress) verifyTables(fs vfs.FS, dir string, sizesOnly bool) error {
	for i, want := range p.tables {
		path := fs.PathJoin(dir, tableName(uint32(i)))
		info, err := fs.Stat(path)
		if err != nil {
			return err
		}
		if info.Size() != want.size {
			return fmt.Errorf("%s has %d bytes instead of %d", path, info.Size(), want.size)
		}
		if sizesOnly {
			continue
		}
		if sum, err := sumFile(fs, path); err != nil {
			return err
		} else if sum != want.sum {
			return fmt.Errorf("%s: %w", path, errChecksum)
		}
	}
	return nil
}

func sumFile(fs vfs.FS, path string) (uint64, error) {
	f, err := fs.Open(path, vfs.SequentialReadsOption)
	if err != nil {
		return 0, err
	}
	h := xxhash.New()
	_, err = io.CopyBuffer(struct{ io.Writer }{h}, struct{ io.Reader }{f}, make([]byte, 256<<10))
	return h.Sum64(), errors.Join(err, f.Close())
}

// summedFile notes what is written to a staged table.
type summedFile struct {
	vfs.File
	size int64
	sum  *xxhash.Digest
}

// Write sums before it writes: a vfs.File may change what it is given. (What is not written whole fails the import.)
func (f *summedFile) Write(p []byte) (int, error) {
	_, _ = f.sum.Write(p) // never fails
	n, err := f.File.Write(p)
	f.size += int64(n)
	return n, err
}

func (f *summedFile) table() stagedTable { return stagedTable{size: f.size, sum: f.sum.Sum64()} }

const stagedRemoved = "staged files of a finished, damaged or older import are removed"

// cleanStaging removes what an Import that was finished, or whose progress cannot be read, has left behind.
func (s *Store) cleanStaging() error {
	root := s.path(disk.StagingDir)
	names, err := s.fs.List(root)
	if isNotExist(err) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, name := range names {
		dir := s.fs.PathJoin(root, name)
		if s.stagingIsUseful(name, dir) {
			continue
		}
		s.cfg.Logger.Info(stagedRemoved, "dir", dir)
		if err := s.fs.RemoveAll(dir); err != nil {
			return err
		}
	}
	return nil
}

func (s *Store) stagingIsUseful(name, dir string) bool {
	group, err := strconv.ParseUint(name, 16, 32)
	if err != nil {
		return false
	}
	p, err := readProgress(s.fs, dir)
	if err != nil {
		return false
	}
	m, err := (&State{s: s, group: uint32(group)}).durableMeta()
	return err == nil && !(m.hasRestored && m.restored.ID == p.header.ID)
}

// TidyImport removes what an Import that was broken off has staged, once the state has got as far by other means: nobody will go on with
// it. It says whether something is left for a later call. An open Import is left alone; none may begin meanwhile. It blocks for the disk.
func (st *State) TidyImport() (left bool, err error) {
	leave, err := st.s.enter()
	if err != nil {
		return false, err
	}
	defer leave()
	st.s.mu.Lock()
	open := st.importer != nil
	st.s.mu.Unlock()
	if open {
		return true, nil
	}
	dir := st.s.stagingOf(st.group)
	switch p, err := readProgress(st.s.fs, dir); {
	case isNotExist(err):
		return false, nil
	case err == nil && p.header.Index > st.Applied():
		return true, nil
	}
	st.s.cfg.Logger.Info(stagedRemoved, "dir", dir)
	return false, st.s.fs.RemoveAll(dir)
}
