package storage

import (
	"errors"
	"fmt"
	iofs "io/fs"
	"maps"
	"slices"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Writes to an open file keep succeeding after the file or its directory was deleted, replaced or unmounted, although a restart
// will not find the data. Such writes must not count towards a quorum, because an accepted message must really be stored on a
// quorum (guarantee G1). So the Store checks once per Config.SpaceInterval that each path still leads to the same file.

// lockFile is the name of the file that pebble.LockDirectory creates.
const lockFile = "LOCK"

// fileID identifies a file regardless of its path. The ID is zero on a file system without inodes.
type fileID struct{ device, inode uint64 }

func identify(fs vfs.FS, path string) (fileID, error) {
	info, err := fs.Stat(path)
	if err != nil {
		return fileID{}, err
	}
	if stat, ok := info.Sys().(*syscall.Stat_t); ok {
		return fileID{uint64(stat.Dev), stat.Ino}, nil //nolint:unconvert // the type of Dev depends on the system
	}
	return fileID{}, nil
}

// watchPresence starts a goroutine that terminates the process once the data directory, or a file that a restart needs,
// is no longer at its path. The exception is the identity file, which the goroutine writes again.
func (s *Store) watchPresence() error {
	// The Store never replaces these paths, so a different inode means outside interference. The files stay open, so their inodes
	// cannot be reused. The other files come and go, so only their existence is checked.
	known := map[string]fileID{}
	stateLock := s.fs.PathJoin(disk.StateDir, lockFile)
	for _, name := range []string{lockFile, disk.LogDir, disk.StateDir, stateLock, disk.Votes, disk.Watermarks} {
		id, err := identify(s.space.fs, s.path(name))
		if err != nil {
			return err
		}
		known[s.path(name)] = id
	}
	check := func() {
		// Look for the identity file first, so that the checks below show whether more has gone with it.
		_, identityErr := s.space.fs.Stat(s.path(disk.Identity))
		isSameDirectory := true
		for path, want := range known {
			// Fail only if the file is missing or was replaced. An error such as a lack of memory says nothing about the file.
			id, err := identify(s.space.fs, path)
			if errors.Is(err, iofs.ErrNotExist) || (err == nil && id != want) {
				s.failMissing(path)
			}
			isSameDirectory = isSameDirectory && err == nil && id == want
		}
		// Look twice, because Pebble may have replaced the file during the first look. It never reuses a name.
		if name := s.missingStateFile(); name != "" && name == s.missingStateFile() {
			s.failMissing(s.fs.PathJoin(s.path(disk.StateDir), name))
		}
		s.checkLogFiles()
		if isNotExist(identityErr) && isSameDirectory {
			s.restoreIdentity()
		}
	}
	s.wg.Go(func() { s.every(s.cfg.SpaceInterval, check) })
	return nil
}

// restoreIdentity writes the deleted identity file again. Terminating instead would turn a cleanup job that runs on every member
// into the loss of the cluster, because no member can start without that file.
func (s *Store) restoreIdentity() {
	// The holder of the lock may be waiting for Close, which waits for this goroutine. The next check tries again.
	if !s.identityMu.TryLock() {
		return
	}
	defer s.identityMu.Unlock()
	path := s.path(disk.Identity)
	if err := s.identity.write(s.fs, s.cfg.Dir); err != nil {
		s.cfg.Logger.Error("cannot write the identity file again", errAttr(err))
		s.failMissing(path)
		return
	}
	s.cfg.Logger.Warn("the identity file was deleted, and has been written again; find out what deletes files in the data directory",
		"path", path)
}

// missingStateFile returns the name of a file that Pebble needs to open the state database and that its directory lacks, or "".
func (s *Store) missingStateFile() string {
	tables, tablesErr := backingTables(s.stateDB)
	names, err := s.space.fs.List(s.path(disk.StateDir))
	if tablesErr != nil || err != nil {
		return "" // the error says nothing about the files
	}
	manifest := markedManifest(names)
	if manifest == "" {
		return manifestMarker + "*"
	}
	if !slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(name, formatMarker) }) {
		return formatMarker + "*"
	}
	needed := []string{manifest}
	for _, table := range slices.Sorted(maps.Keys(tables)) { // sorted, so that a second call names the same file
		needed = append(needed, table+".sst")
	}
	slices.Sort(names)
	for _, name := range needed {
		if _, found := slices.BinarySearch(names, name); !found {
			return name
		}
	}
	return ""
}

// checkLogFiles terminates the process if a non-empty segment file of a Raft log, or the file that lists the log's segments, has
// been deleted.
func (s *Store) checkLogFiles() {
	// Listing the directory is much cheaper than a Stat of every segment of a large backlog.
	names, err := s.space.fs.List(s.path(disk.LogDir))
	if err != nil {
		return // the error says nothing about the files, and watchPresence checks the directory itself
	}
	slices.Sort(names)
	isMissing := func(l *Log, suffix string) bool {
		if _, found := slices.BinarySearch(names, groupFile(l.group, suffix)); found {
			return false
		}
		// Confirm with a Stat, because the listing may have missed a file that was created or replaced meanwhile.
		_, err := s.space.fs.Stat(l.path(suffix))
		return isNotExist(err)
	}
	for _, l := range s.openLogs() {
		// Skip empty segments. An empty segment may have no file after a crash, and may not be in the segment list on disk yet.
		segments := slices.DeleteFunc(l.segments(), func(g segment) bool { return g.empty() })
		if len(segments) > 0 && isMissing(l, disk.SegmentList) {
			s.failMissing(l.path(disk.SegmentList))
		}
		for _, g := range segments {
			if !isMissing(l, segmentSuffix(g.number)) {
				continue
			}
			// Fail only if the segment is still in the list. When the Log deletes a file on purpose, it removes the segment from
			// the list first.
			if now, _ := l.segmentOf(g.first); now.number == g.number {
				s.failMissing(l.segmentPath(g.number))
			}
		}
	}
}

// failMissing terminates the process because path is gone, unless the Store is closing. It does not mark the data as damaged (see
// damageRecord), so that the operator can put the file back and restart.
func (s *Store) failMissing(path string) {
	if !s.closing.Load() {
		s.fatal("disk failure", fmt.Errorf("%s was deleted, replaced or unmounted while the node was running; put it back and "+
			"start the node, or start the node with an empty data directory to copy the data from the other members", path))
	}
}
