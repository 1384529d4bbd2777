package storage

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// slotFormat describes a small file that can be updated atomically even when the disk is full. The usual method, writing a new
// file and renaming it, needs free space.
//
// The file has two slots of a fixed size, and each slot holds a sequence number and a checksum. An update overwrites the older
// slot in place, so it takes one sync and needs no metadata change or free space. The intact slot with the higher sequence number
// is current. For example, if the slots have the numbers 7 and 8, update 9 overwrites number 7. If a power loss tears that write,
// open returns the content of number 8.
type slotFormat struct {
	name  string // file name in the data directory
	magic string
	size  int // size of one slot, in bytes
}

// frame encodes a slot: magic, sequence number, length, content and checksum.
func (f slotFormat) frame(number uint64, content []byte) ([]byte, error) {
	n := f.header() + len(content)
	if n+8 > f.size {
		return nil, fmt.Errorf("too many Raft groups: %s holds %d bytes, but %d are needed", f.name, f.size, n+8)
	}
	b := append(make([]byte, 0, n+8), f.magic...)
	b = binary.BigEndian.AppendUint64(b, number)
	b = binary.BigEndian.AppendUint32(b, uint32(n))
	return noSeed.seal(append(b, content...)), nil
}

func (f slotFormat) header() int { return len(f.magic) + 8 + 4 }

// parse decodes a slot, and ignores the padding after the checksum.
func (f slotFormat) parse(b []byte) (number uint64, content []byte, err error) {
	header := f.header()
	if len(b) < header || string(b[:len(f.magic)]) != f.magic {
		return 0, nil, errRecord
	}
	number = binary.BigEndian.Uint64(b[len(f.magic):])
	n := int(binary.BigEndian.Uint32(b[header-4:]))
	if n < header || n+8 > len(b) {
		return 0, nil, errRecord
	}
	if b, err = noSeed.unseal(b[:n+8]); err != nil {
		return 0, nil, err
	}
	return number, b[header:], nil
}

// create creates or replaces the file, with content in both slots. It pads both slots to their full size, so that later updates
// need no further disk space.
func (f slotFormat) create(fs vfs.FS, dir string, number uint64, content []byte) error {
	b, err := f.frame(number, content)
	if err != nil {
		return err
	}
	file := make([]byte, 2*f.size)
	copy(file, b)
	copy(file[f.size:], b)
	return replaceFile(fs, dir, f.name, file)
}

// slotFile is an open two-slot file. It is not safe for concurrent use.
type slotFile struct {
	slotFormat
	path    string
	file    vfs.File
	number  uint64 // sequence number of the newest slot
	newest  int    // index of the newest slot
	err     error  // The first I/O error. It is sticky, because a sync that follows a failed sync guarantees nothing.
	written func() // optional test hook, called between write and sync
}

// open returns the file and its newest content. It returns a *CorruptError if the file is missing or has no intact
// slot.
func (f slotFormat) open(fs vfs.FS, dir string) (*slotFile, []byte, error) {
	sf := &slotFile{slotFormat: f, path: fs.PathJoin(dir, f.name)}
	b, err := readFile(fs, sf.path)
	if isNotExist(err) {
		return nil, nil, &CorruptError{Path: sf.path, Remedy: remedyNewReplica, Err: errors.New("file is missing")}
	}
	if err != nil {
		return nil, nil, err
	}
	var content []byte
	var errs []error
	for slot := range 2 {
		// The file may be truncated, so either slot can be short or missing.
		number, c, err := f.parse(b[min(len(b), slot*f.size):min(len(b), (slot+1)*f.size)])
		if err != nil {
			errs = append(errs, err)
		} else if number > sf.number {
			sf.number = number
			sf.newest = slot
			content = c
		}
	}
	// Sequence numbers start at 1, so 0 means that neither slot is intact. A torn write can invalidate only one slot, so the file
	// is damaged.
	if sf.number == 0 {
		return nil, nil, &CorruptError{Path: sf.path, Remedy: remedyNewReplica, Err: errors.Join(errs...)}
	}
	if len(b) < 2*f.size { // the file was truncated, so allocate the space again
		if err := f.create(fs, dir, sf.number, content); err != nil {
			return nil, nil, err
		}
	}
	if sf.file, err = fs.OpenReadWrite(sf.path, vfs.WriteCategoryUnspecified); err != nil {
		return nil, nil, err
	}
	// A killed process may have left this content only in the page cache. Sync the file before the caller relies on the content.
	if err := sf.file.Sync(); err != nil {
		return nil, nil, errors.Join(err, sf.file.Close())
	}
	return sf, content, nil
}

// write durably replaces the content.
func (sf *slotFile) write(content []byte) error {
	if sf.err != nil {
		return sf.err
	}
	b, err := sf.frame(sf.number+1, content)
	if err != nil {
		return err
	}
	if sf.err = sf.put(b); sf.err != nil {
		return sf.err
	}
	sf.number++
	sf.newest = 1 - sf.newest
	return nil
}

// put overwrites and syncs the older slot.
func (sf *slotFile) put(b []byte) error {
	for {
		if _, err := sf.file.WriteAt(b, int64(1-sf.newest)*int64(sf.size)); err != nil {
			return fmt.Errorf("write %s: %w", sf.path, err)
		}
		if sf.written != nil {
			sf.written()
		}
		err := sf.file.SyncData()
		if err == nil {
			return nil
		}
		// Retry only if the disk was full: a copy-on-write file system can need space even for an overwrite. SyncData has already
		// waited for space before returning the error. The retry repeats the write too, because a failed sync may lose the
		// written data.
		if !isNoSpace(err) {
			return fmt.Errorf("sync %s: %w", sf.path, err)
		}
	}
}

func (sf *slotFile) close() error { return sf.file.Close() }
