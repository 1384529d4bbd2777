package endpoint

import (
	"syscall"

	"golang.org/x/sys/unix"
)

// socketBytesAcked returns the total number of bytes that the TCP peer has acknowledged. ok is false if socket is not
// TCP.
func socketBytesAcked(socket syscall.RawConn) (bytes uint64, ok bool) {
	err := socket.Control(func(fd uintptr) {
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		if err == nil {
			bytes, ok = info.Bytes_acked, true
		}
	})
	return bytes, ok && err == nil
}

// socketRetransmits reports whether TCP's retransmission timeout has expired since the last acknowledgement.
func socketRetransmits(socket syscall.RawConn) (retransmits bool) {
	_ = socket.Control(func(fd uintptr) { // fails only for a closed socket
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		retransmits = err == nil && info.Retransmits > 0
	})
	return retransmits
}

// limitSocketUnsent limits the kernel's queue of unsent bytes, where urgent frames cannot overtake.
func limitSocketUnsent(socket syscall.RawConn) {
	const unsent = 64 << 10
	_ = socket.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsent) // fails only for non-TCP sockets
	})
}

// resetSocketOnClose makes closing the socket discard its unsent bytes, and send a reset.
func resetSocketOnClose(socket syscall.RawConn) {
	_ = socket.Control(func(fd uintptr) { // fails only for a closed socket
		_ = unix.SetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	})
}
