package storage

import (
	"encoding/binary"
	"errors"
	"io"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/posthouse/posthouse/storage/internal/disk"
)

var errChecksum = errors.New("checksum mismatch")

// seal appends a checksum, which unseal verifies and removes.
func seal(b []byte) []byte { return binary.BigEndian.AppendUint64(b, xxhash.Sum64(b)) }

func unseal(b []byte) ([]byte, error) {
	n := len(b) - 8
	if n < 0 || binary.BigEndian.Uint64(b[n:]) != xxhash.Sum64(b[:n]) {
		return nil, errChecksum
	}
	return b[:n], nil
}

// replaceFile atomically and durably replaces a small file.
func replaceFile(fs vfs.FS, dir, name string, content []byte) error {
	for {
		err := replaceFileOnce(fs, dir, name, content)
		// A sync that failed with ENOSPC has already waited for space. Start over with a new file.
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
