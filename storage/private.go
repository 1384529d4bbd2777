package storage

import (
	"os"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// privateDirectory is the mode of every directory that the Store creates. All messages, password verifiers and passwords of
// external brokers are in such directories, so neither the umask nor the mode of Config.Dir can expose them (G13).
const privateDirectory os.FileMode = 0o700

// restrictDirectories takes away other users' access to the Store's subdirectories. Release 0.1.0 allowed such access, and a copy of
// a data directory may allow it too. Config.Dir keeps its mode, because it may be a mount point, or hold the operator's files.
func (s *Store) restrictDirectories() {
	if s.cfg.DryRun {
		return
	}
	for _, name := range []string{disk.LogDir, disk.StateDir, disk.StagingDir} {
		dir := s.path(name)
		info, err := s.fs.Stat(dir)
		if err != nil || info.Sys() == nil {
			continue // The directory does not exist yet, or is on a simulated disk. Later steps of Open report other errors.
		}
		shared := info.Mode().Perm() &^ privateDirectory
		if shared == 0 {
			continue
		}
		// A failure does not stop the node, because some volumes have no modes, or another owner whose group the node is in.
		if err := os.Chmod(dir, info.Mode()&^shared); err != nil {
			s.cfg.Logger.Warn("other users of this host may be able to read messages and passwords; "+
				"make the node's user the owner of the directory", "dir", dir, errAttr(err))
		}
	}
}
