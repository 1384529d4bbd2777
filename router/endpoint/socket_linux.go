package endpoint

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// confirmed is how many bytes the other side of a TCP connection has confirmed since its beginning; false if that can't be told.
func confirmed(socket syscall.RawConn) (bytes uint64, ok bool) {
	err := socket.Control(func(fd uintptr) {
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil {
			bytes, ok = info.Bytes_acked, true
		}
	})
	return bytes, ok && err == nil
}

// promptly has the system take little more than it can send: what waits there nothing can overtake.
func promptly(socket syscall.RawConn) {
	const unsent = 64 << 10
	_ = socket.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsent) // it is no TCP, and has no such queue
	})
}
