package storage

import (
	"errors"
	"fmt"
	iofs "io/fs"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Writes to open files go on succeeding after their directory was deleted, replaced or unmounted, although a restart will not
// find them. They must not count as a copy (G1), so the Store checks that its path still leads to its files.

// lockFile is the name of the file that pebble.LockDirectory creates.
const lockFile = "LOCK"

// fileID tells files apart. It is zero on a file system without inodes.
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

// watchPresence starts a goroutine that terminates the process once the data directory is no longer at its path.
func (s *Store) watchPresence() error {
	// The Store never replaces these. It keeps the lock file open, so no other file can get that inode.
	known := map[string]fileID{}
	for _, name := range []string{lockFile, disk.LogDir, disk.StateDir} {
		id, err := identify(s.space.fs, s.path(name))
		if err != nil {
			return err
		}
		known[s.path(name)] = id
	}
	check := func() {
		for path, want := range known {
			// Another error, such as a lack of memory, says nothing about the file.
			id, err := identify(s.space.fs, path)
			isGone := errors.Is(err, iofs.ErrNotExist) || (err == nil && id != want)
			if isGone && !s.closing.Load() {
				s.fatal("disk failure", fmt.Errorf("%s was deleted, replaced or unmounted while the node was running; "+
					"put the data directory back and start the node, or start it with an empty one to copy the data from the other members", path))
			}
		}
	}
	s.wg.Go(func() { s.every(s.cfg.SpaceInterval, check) })
	return nil
}
