package storage

import (
	"fmt"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// An import stages its tables in staging/<group in hex>/. What they contain is recorded only in memory, so an import
// can resume until the Store is closed, and starts over after that.
//
// Nothing durable refers to a staged file. An ingestion links or copies the synced tables into state/, syncs that
// directory, and only then names them in the manifest. After a crash at any step the state is therefore the old or the
// new one, and needs nothing from staging/. So Open empties staging/, and its directories are never synced.

// metaName is the staged table that holds the group's metadata.
const metaName = "meta.sst"

func tableName(n int) string { return fmt.Sprintf("%08d.sst", n) }

func (st *State) stagingDir() string {
	return st.s.fs.PathJoin(st.s.cfg.Dir, disk.StagingDir, fmt.Sprintf("%08x", st.group))
}

// progress describes the closed tables of an import, after which it can resume.
type progress struct {
	header   Header
	pos      exportPosition // after the last chunk in a closed table
	tables   int            // they are numbered from 0
	bytes    int64          // their total size
	complete bool           // they include the last chunk
}

const stagedRemoved = "removing the staged files of an interrupted, damaged or obsolete import"

// emptyStaging removes the staged files that an earlier process has left.
func (s *Store) emptyStaging() error {
	root := s.path(disk.StagingDir)
	names, err := s.fs.List(root)
	if err != nil && !isNotExist(err) {
		return err
	}
	for _, name := range names {
		dir := s.fs.PathJoin(root, name)
		s.cfg.Logger.Info(stagedRemoved, "dir", dir)
		if err := s.fs.RemoveAll(dir); err != nil {
			return err
		}
		s.space.poll() // the disk may no longer be full
	}
	return nil
}

// removeStaged removes the group's staged files. Even if that fails, the next import starts over.
func (st *State) removeStaged() error {
	st.staged = nil
	return st.s.fs.RemoveAll(st.stagingDir())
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
	if st.staged != nil && st.staged.header.Index > st.Applied() {
		// The export is still ahead of the state, so resuming it may be useful.
		return true, nil
	}
	// Ask the disk, because a failed removal leaves files that st.staged does not describe.
	if found, err := exists(st.s.fs, st.stagingDir()); !found {
		return false, err
	}
	st.s.cfg.Logger.Info(stagedRemoved, "dir", st.stagingDir())
	return false, st.removeStaged()
}
