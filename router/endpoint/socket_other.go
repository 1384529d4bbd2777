//go:build !linux

package endpoint

import "syscall"

// socketBytesAcked is not supported on this platform, so Config.WriteTimeout is never extended.
func socketBytesAcked(syscall.RawConn) (bytes uint64, ok bool) { return 0, false }

// limitSocketUnsent does nothing on this platform.
func limitSocketUnsent(syscall.RawConn) {}
