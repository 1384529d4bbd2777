package endpoint

import (
	"syscall"
	"time"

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

// socketRetransmits reports whether TCP's retransmission timeout has expired since the last acknowledgment.
func socketRetransmits(socket syscall.RawConn) (retransmits bool) {
	_ = socket.Control(func(fd uintptr) { // fails only for a closed socket
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		retransmits = err == nil && info.Retransmits > 0
	})
	return retransmits
}

// socketPeerClosed reports whether the TCP peer has closed or reset the connection, even if received data is still unread.
func socketPeerClosed(socket syscall.RawConn) (closed bool) {
	err := socket.Control(func(fd uintptr) {
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		closed = err == nil && info.State != unix.BPF_TCP_ESTABLISHED
	})
	return closed || err != nil
}

// socketIsResponsive reports whether the peer's host still answers at the TCP level. That is the case if no probe or
// retransmission is unanswered, or if the last acknowledgment is more recent than the tolerance.
func socketIsResponsive(socket syscall.RawConn, tolerance time.Duration) (answers bool) {
	_ = socket.Control(func(fd uintptr) { // fails only for a closed socket
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		if err != nil {
			return
		}
		hasUnacked := info.Retransmits > 0 || info.Probes > 0
		answers = !hasUnacked || time.Duration(info.Last_ack_recv)*time.Millisecond < tolerance
	})
	return answers
}

// setSocketKeepalive makes TCP probe an idle connection at the given interval, in whole seconds and at least one second.
func setSocketKeepalive(socket syscall.RawConn, interval time.Duration) {
	seconds := max(int(interval.Seconds()), 1)
	_ = socket.Control(func(fd uintptr) { // the options fail only for non-TCP sockets
		_ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_KEEPALIVE, 1)
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_KEEPIDLE, seconds)
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_KEEPINTVL, seconds)
	})
}

// limitSocketUnsent limits the kernel's queue of unsent bytes, because an urgent frame cannot overtake the bytes in that queue.
func limitSocketUnsent(socket syscall.RawConn) {
	const unsent = 64 << 10
	_ = socket.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsent) // fails only for non-TCP sockets
	})
}

// resetSocketOnClose makes a later close of the socket discard the unsent bytes and send a TCP reset.
func resetSocketOnClose(socket syscall.RawConn) {
	_ = socket.Control(func(fd uintptr) { // fails only for a closed socket
		_ = unix.SetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1})
	})
}
