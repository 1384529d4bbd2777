package storage

import (
	"fmt"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// An import replaces a group's state with an export, which is a copy of a state that arrives in chunks. The import first stages
// the chunks: it writes them as Pebble tables to staging/<group in hex>/. The import's progress is recorded only in memory, so an
// interrupted import can resume while the Store stays open, but starts over after a restart.
//
// Nothing durable refers to a staged file. Pebble's ingestion links or copies the synced tables into state/, syncs that
// directory, and only then adds the tables to Pebble's manifest. After a crash at any step, the group therefore has either the
// old state or the new state, and needs nothing from staging/. For that reason Open can empty staging/, and the staging
// directories are never synced.

// metaName is the staged table that holds the group's metadata.
const metaName = "meta.sst"

func tableName(n int) string { return fmt.Sprintf("%08d.sst", n) }

func (st *State) stagingDir() string {
	return st.s.fs.PathJoin(st.s.cfg.Dir, disk.StagingDir, fmt.Sprintf("%08x", st.group))
}

// progress describes the tables that an import has finished writing and closed. An interrupted import resumes after the last
// closed table.
type progress struct {
	header   Header
	pos      exportPosition // position after the last chunk in a closed table
	tables   int            // number of closed tables, which are numbered from 0
	bytes    int64          // total size of the closed tables
	complete bool           // the closed tables include the export's last chunk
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
		s.space.poll() // The removal has freed space, so update the space level.
	}
	return nil
}

// removeStaged removes the group's staged files. The next import starts from the beginning even if the removal fails.
func (st *State) removeStaged() error {
	st.staged = nil
	return st.s.fs.RemoveAll(st.stagingDir())
}

// RemoveObsoleteImport removes the staged files of an interrupted import once the state has caught up with the export's index. It
// returns true if the files may be needed or an Import is open, and the caller should then try again later. No Import may
// start during the call, which blocks for disk I/O.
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
		// The staged export is still ahead of the state, so resuming the import may be useful.
		return true, nil
	}
	// Look for files even if st.staged is nil, because removeStaged clears st.staged even when the removal fails.
	if found, err := exists(st.s.fs, st.stagingDir()); !found {
		return false, err
	}
	st.s.cfg.Logger.Info(stagedRemoved, "dir", st.stagingDir())
	return false, st.removeStaged()
}
