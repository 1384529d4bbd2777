package storage

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// A restore fills an empty directory in many steps, so a crash can leave the directory incomplete. A marker file is therefore
// synced before the first step and removed after the last. While the marker exists, only another restore can open the directory.

var (
	// ErrNotEmpty is returned if a restore would overwrite files.
	ErrNotEmpty = errors.New("data directory is not empty")

	// ErrRestoreIncomplete is returned by Open for a directory whose restore was interrupted.
	ErrRestoreIncomplete = errors.New("the restore from a backup was interrupted")
)

// emptyDirectoryFiles lists the files that may exist in a directory that counts as empty.
var emptyDirectoryFiles = []string{lockFile, "lost+found", disk.Restoring + disk.Temporary}

// CheckRestore returns the error with which Open would refuse to restore into cfg.Dir, except for ErrLocked. The error is
// ErrNoSpace if writing size bytes would bring the disk to SpaceFull. CheckRestore writes nothing.
func CheckRestore(cfg Config, size int64) error {
	cfg = cfg.fitVolume(cfg.volumeSize()).withDefaults()
	fs := disk.VFS(cfg.FS)
	leftovers, err := restoreLeftovers(fs, cfg.Dir)
	if err != nil || len(leftovers) > 0 {
		// If an interrupted restore has left files, skip the space check, because it would not count the space that deleting them
		// frees. Skipping is safe, because an Import fails before it fills the disk.
		return err
	}
	return cfg.checkSpace("restore", size+max(cfg.Reserve, 0))
}

// CheckImport returns ErrNoSpace if writing size bytes to the existing directory cfg.Dir would bring the disk to SpaceFull. It
// writes nothing.
func CheckImport(cfg Config, size int64) error {
	return cfg.fitVolume(cfg.volumeSize()).withDefaults().checkSpace("import", size)
}

func (c Config) checkSpace(operation string, size int64) error {
	usage, ok := c.volumeUsage()
	if need := size + c.FullSpace; ok && usage.AvailBytes < uint64(need) {
		return fmt.Errorf("%w: the %s needs %d MiB in %s, but %d MiB are free", ErrNoSpace, operation, need>>20+1, c.Dir, usage.AvailBytes>>20)
	}
	return nil
}

// restoreLeftovers returns the files that an interrupted restore has left in dir. The error is ErrNotEmpty if dir has files but
// no restore marker.
func restoreLeftovers(fs vfs.FS, dir string) ([]string, error) {
	names, err := fs.List(dir)
	if err != nil && !isNotExist(err) {
		return nil, err
	}
	names = slices.DeleteFunc(names, func(name string) bool { return slices.Contains(emptyDirectoryFiles, name) })
	if len(names) > 0 && !slices.Contains(names, disk.Restoring) {
		return nil, fmt.Errorf("%w: %s contains %q", ErrNotEmpty, dir, slices.Min(names))
	}
	// Return only the Store's own files. Other files may belong to the operator, such as the backup itself.
	return slices.DeleteFunc(names, func(name string) bool {
		return !slices.Contains([]string{disk.Identity, disk.LogDir, disk.StateDir, disk.StagingDir, disk.Watermarks, disk.Votes,
			disk.Reserve}, name)
	}), nil
}

// prepareRestore empties the locked directory and writes the restore marker if Config.Restore is set. Otherwise prepareRestore
// returns ErrRestoreIncomplete if the marker exists.
func (s *Store) prepareRestore() error {
	if !s.cfg.Restore {
		marked, err := exists(s.fs, s.path(disk.Restoring))
		if marked {
			return fmt.Errorf("%s: %w; run `posthouse backup restore` again", s.cfg.Dir, ErrRestoreIncomplete)
		}
		return err
	}
	leftovers, err := restoreLeftovers(s.fs, s.cfg.Dir)
	if err != nil {
		return err
	}
	for _, name := range leftovers {
		if err := s.fs.RemoveAll(s.path(name)); err != nil {
			return err
		}
	}
	return replaceFile(s.fs, s.cfg.Dir, disk.Restoring, []byte("A restore from a backup is running, or was interrupted.\n"))
}

// FinishRestore durably marks the restore as complete, so that the directory can be opened without Config.Restore. Everything
// that the restore wrote must already be durable.
func (s *Store) FinishRestore() error {
	leave, err := s.enter()
	if err != nil {
		return err
	}
	defer leave()
	if err := s.fs.Remove(s.path(disk.Restoring)); err != nil {
		return err
	}
	return syncDir(s.fs, s.cfg.Dir)
}
