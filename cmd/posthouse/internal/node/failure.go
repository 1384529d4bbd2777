package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint"
)

// Damaged reports whether an error from Open means that the disk has failed or that the data is damaged. The node will not start
// until an operator repairs the damage.
func Damaged(err error) bool {
	return !DiskIsSound(err) &&
		(errors.Is(err, storage.ErrCorrupt) || errors.Is(err, raft.ErrInconsistent) || errors.Is(err, syscall.EIO))
}

// Misconfigured reports whether an error from Open or Run means that the configuration does not match the data directory, or that
// the node is no longer a member of the cluster. Restarting does not help.
func Misconfigured(err error) bool {
	return errors.Is(err, raft.ErrRemoved) || errors.Is(err, raft.ErrNoAddress) || errors.Is(err, waypoint.ErrShards)
}

// DiskIsSound reports whether an error from the store or a replica has a known cause other than a failed disk or damaged data.
func DiskIsSound(err error) bool {
	return storage.IsDenied(err) || errors.Is(err, storage.ErrNewer)
}

// dataError describes a failure to open the data directory.
func dataError(cfg *config.Config, err error) error {
	badPath := errors.Is(err, syscall.ENOTDIR) || errors.Is(err, fs.ErrExist) || errors.Is(err, fs.ErrNotExist)
	if badPath && !Damaged(err) {
		err = fmt.Errorf("%w; set data to a directory, or to a path where one can be created", err)
	}
	return fmt.Errorf("data: cannot use %s: %w", cfg.Data, WithRemedy(err))
}

// WithRemedy appends advice for the operator to an error from the data directory. If no remedy is known, WithRemedy returns err
// unchanged.
func WithRemedy(err error) error {
	var remedy string
	switch {
	case errors.Is(err, storage.ErrNewer):
		remedy = "the data is intact; upgrade this node to the version that the other members run"
	case errors.Is(err, storage.ErrLocked):
		remedy = "stop the process that uses it, or give each node its own directory"
	case errors.Is(err, storage.ErrIdentity):
		remedy = "set node and cluster.id to match the directory, or use another directory; " +
			"if a start with the wrong configuration created it and it holds no messages, empty it"
	case errors.Is(err, syscall.EMFILE):
		remedy = "raise the open file limit (ulimit -n)"
	case errors.Is(err, syscall.ENFILE):
		remedy = "raise the system's open file limit (fs.file-max), or stop the process that exhausts it"
	case errors.Is(err, fs.ErrPermission):
		remedy = fmt.Sprintf("make the directory and its files writable by user ID %d", os.Geteuid())
	case errors.Is(err, syscall.EROFS):
		remedy = "mount a writable volume there; if the kernel remounted it read-only, check the disk"
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		remedy = "free some space on the volume, or enlarge it"
	case errors.Is(err, syscall.EIO):
		remedy = "check the disk and the kernel log"
	default:
		return err
	}
	return fmt.Errorf("%w; %s", err, remedy)
}
