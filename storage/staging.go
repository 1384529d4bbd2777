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

// File names in a group's staging directory, staging/<group in hex>/.
const (
	progressName = "progress"
	metaName     = "meta.sst"
)

func tableName(n uint32) string { return fmt.Sprintf("%08d.sst", n) }

func (s *Store) stagingDir(group uint32) string {
	return s.fs.PathJoin(s.cfg.Dir, disk.StagingDir, fmt.Sprintf("%08x", group))
}

// progress is the durable state of an import.
type progress struct {
	header   Header
	pos      exportPosition // after the last chunk in a closed table
	tables   []stagedTable
	complete bool
}

// stagedTable is the size and checksum of a closed table. They are verified when an import resumes, because nothing
// else reads the table before it becomes part of the state.
type stagedTable struct {
	size int64
	sum  uint64
}

// progressVersion is the format version of the progress file. An import with another version is restarted.
const progressVersion = 1

func (p progress) write(fs vfs.FS, dir string) error {
	b := p.header.Append([]byte{progressVersion})
	for _, n := range []uint64{p.pos.number, p.pos.chain, p.pos.keys, p.pos.bytes} {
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
	return replaceFile(fs, dir, progressName, seal(append(b, p.pos.key...)))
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
	p.pos = exportPosition{number: r.uint64(), chain: r.uint64(), keys: r.uint64(), bytes: r.uint64()}
	for range r.uint32() {
		if r.err != nil {
			return p, r.err
		}
		p.tables = append(p.tables, stagedTable{size: int64(r.uint64()), sum: r.uint64()})
	}
	p.complete = r.byte() == 1
	p.pos.key = append([]byte(nil), r.b...)
	return p, r.err
}

// verifyTables checks the sizes of the staged tables and, unless sizesOnly is set, their checksums.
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

// summedFile computes the size and checksum of a staged table as it is written.
type summedFile struct {
	vfs.File
	size int64
	sum  *xxhash.Digest
}

// Write hashes p first, because a vfs.File may modify it. A short write fails the import anyway.
func (f *summedFile) Write(p []byte) (int, error) {
	_, _ = f.sum.Write(p) // never fails
	n, err := f.File.Write(p)
	f.size += int64(n)
	return n, err
}

func (f *summedFile) table() stagedTable { return stagedTable{size: f.size, sum: f.sum.Sum64()} }

const stagedRemoved = "removing the staged files of a finished, damaged or obsolete import"

// freeStaging removes all staged files if the disk is full. Open calls it before it needs space.
func (s *Store) freeStaging() error {
	root := s.path(disk.StagingDir)
	if names, _ := s.fs.List(root); len(names) == 0 || s.Space().Level < SpaceFull {
		return nil // cleanStaging reports an error of List
	}
	s.cfg.Logger.Warn("disk is full; removing the staged files of unfinished imports", "dir", root)
	err := s.fs.RemoveAll(root)
	s.space.poll()
	return err
}

// cleanStaging removes the staged files of imports that have finished or whose progress file is unreadable.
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
		if s.isResumable(name, dir) {
			continue
		}
		s.cfg.Logger.Info(stagedRemoved, "dir", dir)
		if err := s.fs.RemoveAll(dir); err != nil {
			return err
		}
	}
	return nil
}

// isResumable reports whether the staging directory dir, whose base name is name, holds an unfinished import.
func (s *Store) isResumable(name, dir string) bool {
	group, err := strconv.ParseUint(name, 16, 32)
	if err != nil {
		return false
	}
	p, err := readProgress(s.fs, dir)
	if err != nil {
		return false
	}
	m, err := (&State{s: s, group: uint32(group)}).durableMeta()
	// A crash after the ingestion leaves the files of a finished import behind.
	finished := m.hasRestored && m.restored.ID == p.header.ID
	return err == nil && !finished
}

// RemoveObsoleteImport removes the staged files of an interrupted import once the state has reached its index by other
// means. It reports whether files remain for a later call. It skips an open Import, and none may start concurrently. It
// blocks for disk I/O.
func (st *State) RemoveObsoleteImport() (remaining bool, err error) {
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
	dir := st.s.stagingDir(st.group)
	switch p, err := readProgress(st.s.fs, dir); {
	case isNotExist(err):
		return false, nil
	case err == nil && p.header.Index > st.Applied():
		// The export is still ahead of the state, so resuming it may be useful.
		return true, nil
	}
	st.s.cfg.Logger.Info(stagedRemoved, "dir", dir)
	return false, st.s.fs.RemoveAll(dir)
}
