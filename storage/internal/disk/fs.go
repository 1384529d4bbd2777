// Package disk defines the file system handle that storage and storagetest share, without exposing Pebble's types to
// other packages.
//
// # Terms
//
//   - class: the purpose of a file in the data directory ([Class]). Package storage defines the terms for the files themselves.
//   - crash point: a named step in package storage at which a test can simulate a crash.
//   - overlay: a file system that reads an existing directory, but keeps all changes in memory, for a dry run ([Overlay]).
package disk

import "github.com/cockroachdb/pebble/v2/vfs"

// FS is an opaque file system handle. The zero value is the real disk.
type FS struct {
	vfs   vfs.FS
	point func(name string)
}

// New wraps a file system. The callback, if not nil, runs at each crash point and may block.
func New(fs vfs.FS, point func(name string)) FS { return FS{vfs: fs, point: point} }

// IsZero reports whether fs is the zero value.
func IsZero(fs FS) bool { return fs.vfs == nil && fs.point == nil }

// VFS returns the wrapped file system. It is not a method, so that the handle stays opaque outside storage.
func VFS(fs FS) vfs.FS {
	if fs.vfs == nil {
		return vfs.Default
	}
	return fs.vfs
}

// Point notifies the test harness, if any, that a crash point has been reached.
func Point(fs FS, name string) {
	if fs.point != nil {
		fs.point(name)
	}
}
