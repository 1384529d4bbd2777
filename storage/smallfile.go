package storage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

var errChecksum = errors.New("checksum mismatch")

// checksumSeed identifies where data belongs: the replica, the group and the segment. The seed is mixed into the data's checksum,
// so that intact data fails the check if it appears anywhere else. That can happen after a misdirected write, or when a file
// contains stale blocks of a deleted file.
type checksumSeed uint32

// noSeed is the seed for two kinds of data: data that identifies itself, such as the votes file with its magic string, and data
// that moves between nodes.
const noSeed checksumSeed = 0

// checksumSeed returns the seed for the log's segment with the given number. Number 0 stands for the log's other files.
func (l *Log) checksumSeed(segment uint64) checksumSeed {
	return checksumSeed(checksum(fmt.Appendf(nil, "%s/%d/%d", l.s.identity.Replica, l.group, segment)))
}

// seal appends a checksum, which unseal verifies and removes.
func (p checksumSeed) seal(b []byte) []byte {
	return binary.BigEndian.AppendUint64(b, xxhash.Sum64(b)^uint64(p))
}

func (p checksumSeed) unseal(b []byte) ([]byte, error) {
	n := len(b) - 8
	if n < 0 || binary.BigEndian.Uint64(b[n:]) != xxhash.Sum64(b[:n])^uint64(p) {
		return nil, errChecksum
	}
	return b[:n], nil
}

// checksum returns the CRC-32C of b, seeded with p.
func (p checksumSeed) checksum(b []byte) uint32 { return crc32.Update(uint32(p), castagnoli, b) }

// replaceFile atomically and durably replaces a small file.
func replaceFile(fs vfs.FS, dir, name string, content []byte) error {
	for {
		err := replaceFileOnce(fs, dir, name, content)
		// If the disk was full (ENOSPC), start over with a new file. The loop does not spin, because a sync waits for space
		// before returning that error.
		if err == nil || !isNoSpace(err) {
			return err
		}
	}
}

func replaceFileOnce(fs vfs.FS, dir, name string, content []byte) error {
	tmp := fs.PathJoin(dir, name+disk.Temporary)
	f, err := fs.Create(tmp, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	if _, err = f.Write(content); err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := fs.Rename(tmp, fs.PathJoin(dir, name)); err != nil {
		return err
	}
	return syncDir(fs, dir)
}

func syncDir(fs vfs.FS, dir string) error {
	d, err := fs.OpenDir(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func readFile(fs vfs.FS, path string) ([]byte, error) {
	f, err := fs.Open(path)
	if err != nil {
		return nil, err
	}
	b, err := io.ReadAll(f)
	return b, errors.Join(err, f.Close())
}

func exists(fs vfs.FS, path string) (bool, error) {
	_, err := fs.Stat(path)
	if isNotExist(err) {
		return false, nil
	}
	return err == nil, err
}
