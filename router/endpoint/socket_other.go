//go:build !linux

package endpoint

import "syscall"

// socketBytesAcked is not supported on this platform, so Config.WriteTimeout is never extended.
func socketBytesAcked(syscall.RawConn) (bytes uint64, ok bool) { return 0, false }

// socketRetransmits is not supported on this platform.
func socketRetransmits(syscall.RawConn) bool { return false }

// limitSocketUnsent does nothing on this platform.
func limitSocketUnsent(syscall.RawConn) {}

func resetSocketOnClose(syscall.RawConn) {}
