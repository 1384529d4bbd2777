//go:build !posthouse_faults

package storage

import "time"

// Disk returns the real file system.
func Disk() FS { return FS{} }

// Now returns the wall clock time. With the build tag posthouse_faults, tests can offset it.
func Now() time.Time { return time.Now() }
