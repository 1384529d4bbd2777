//go:build !linux

package endpoint

import (
	"syscall"
	"time"
)

// socketBytesAcked is not supported on this platform, so Config.WriteTimeout is never extended.
func socketBytesAcked(syscall.RawConn) (bytes uint64, ok bool) { return 0, false }

// socketRetransmits is not supported on this platform.
func socketRetransmits(syscall.RawConn) bool { return false }

// socketPeerClosed is not supported on this platform, so only the reader notices a closed socket.
func socketPeerClosed(syscall.RawConn) bool { return false }

// socketIsResponsive is not supported on this platform, so Config.BusyTimeout has no effect.
func socketIsResponsive(syscall.RawConn, time.Duration) bool { return false }

// setSocketKeepalive does nothing on this platform.
func setSocketKeepalive(syscall.RawConn, time.Duration) {}

// limitSocketUnsent does nothing on this platform.
func limitSocketUnsent(syscall.RawConn) {}

func resetSocketOnClose(syscall.RawConn) {}
