//go:build !linux

package endpoint

import "syscall"

// confirmed can't be told here: a write has the WriteTimeout, and no more.
func confirmed(syscall.RawConn) (bytes uint64, ok bool) { return 0, false }

// promptly is not known here.
func promptly(syscall.RawConn) {}
