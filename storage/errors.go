package storage

import (
	"errors"
	"fmt"
	iofs "io/fs"
	"log/slog"
	"syscall"
)

var (
	// ErrNotFound is returned for a missing entry, key or record. The error is not wrapped, so callers can compare with ==.
	ErrNotFound = errors.New("not found")

	// ErrClosed is returned by calls on a closed Store. Nothing was written.
	ErrClosed = errors.New("storage is closed")

	// ErrGap is returned by Log.Append if the entries do not directly follow the log's last entry. Nothing was written.
	ErrGap = errors.New("entries are not contiguous with the log")

	// ErrAppliedBackwards is returned by Batch.Commit for an index below the applied index. Nothing was written.
	ErrAppliedBackwards = errors.New("applied index would decrease")

	// ErrTermBackwards is returned for a term below the stored term. Nothing was written.
	ErrTermBackwards = errors.New("term would decrease")

	// ErrLocked is returned if another process or Store has the data directory open.
	ErrLocked = errors.New("data directory is in use")

	// ErrIdentity is returned if the data directory belongs to a different cluster or node.
	ErrIdentity = errors.New("data directory belongs to another node")

	// ErrCorrupt is wrapped by every error that indicates damaged data. A *CorruptError in the chain names the file.
	ErrCorrupt = errors.New("corrupt data")

	// ErrExportGone is returned by an Export that has been closed: by the caller, because the export was idle, because the disk
	// is full, or because the state was replaced. The transfer must restart with a new Export.
	ErrExportGone = errors.New("export is closed")

	// ErrNoSpace is returned by an Import that would fill the disk. Unlike other writes, an import does not wait for space.
	ErrNoSpace = errors.New("not enough disk space")

	// ErrChunk is returned for a chunk of an Export with a wrong checksum, number or contents. Earlier chunks remain valid, so
	// the caller can request the same chunk again.
	ErrChunk = errors.New("invalid chunk")
)

// IsDenied reports whether the operating system refused an operation for lack of permission or of file descriptors.
// Such an error implies neither a failed disk nor damaged data.
func IsDenied(err error) bool { return isNoDescriptor(err) || errors.Is(err, iofs.ErrPermission) }

func isNoDescriptor(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// RemedySingleNode tells the operator how to recover from damage when there is no other replica.
const RemedySingleNode = "a single node has no other copy: stop it, and either run `posthouse backup restore` " +
	"with an empty data directory, or see what `posthouse cluster recover --dry-run` can save"

// CorruptError describes damaged data and how an operator can recover. It wraps ErrCorrupt.
type CorruptError struct {
	Path   string // file or directory
	Remedy string // instructions for the operator
	Err    error  // cause; may be nil

	// intactFrom is set if the damaged file is a segment (a log file) whose entries have all been truncated from the log. It is
	// the log's first index, from which the log is intact. Otherwise it is 0.
	intactFrom uint64
}

func (e *CorruptError) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("%s is damaged; %s", e.Path, e.Remedy)
	}
	return fmt.Sprintf("%s is damaged: %v; %s", e.Path, e.Err, e.Remedy)
}

func (e *CorruptError) Unwrap() []error {
	if e.Err == nil {
		return []error{ErrCorrupt}
	}
	return []error{ErrCorrupt, e.Err}
}

// DamagedError reports that a replica has lost votes, acknowledged entries, or payloads (bytes of log entries that the state
// points to). The remedy is Log.Reseed, which resets the replica so that it rejoins its group as a new member. DamagedError wraps
// ErrCorrupt.
type DamagedError struct {
	Path  string // a segment, a segment list, the log directory or the votes file
	Group uint32
	Err   error // cause
	// PayloadsOnly means that the damaged segment's entries have been truncated from the log, and the file is kept only for its
	// payloads. The entries, term and vote are intact and writable, so the replica may vote, but reading a payload may terminate
	// the process. If PayloadsOnly is false, the replica must not vote.
	PayloadsOnly bool
}

func (e *DamagedError) Error() string {
	return fmt.Sprintf("%s is damaged: log of group %d: %v", e.Path, e.Group, e.Err)
}

func (e *DamagedError) Unwrap() error { return ErrCorrupt }

// errAttr returns err as a log attribute, without the stack trace that Pebble's errors would print.
func errAttr(err error) slog.Attr {
	if err == nil {
		return slog.Attr{}
	}
	return slog.String("err", err.Error())
}
