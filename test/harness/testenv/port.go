package testenv

import (
	"fmt"
	"math/rand/v2"
	"net"
	"testing"
)

// FreePort reserves a TCP port on 127.0.0.1 until the test ends. The port is below the kernel's ephemeral range and below
// the range that `posthouse demo` uses, so nothing else takes it while a node is down.
//
// The reservation is a UDP socket bound to the same port number. It excludes other tests, in this process or another,
// and leaves the TCP port available to the node.
func FreePort(t testing.TB) int {
	t.Helper()
	const low, high = 7200, 10_000
	for range 1000 {
		port := low + rand.IntN(high-low)
		address := fmt.Sprintf("127.0.0.1:%d", port)
		reservation, err := net.ListenPacket("udp", address)
		if err != nil {
			continue
		}
		l, err := net.Listen("tcp", address)
		if err != nil {
			reservation.Close()
			continue
		}
		l.Close()
		t.Cleanup(func() { reservation.Close() })
		return port
	}
	t.Fatalf("no free port between %d and %d", low, high)
	return 0
}

// FreeAddress returns a loopback address with a port from FreePort.
func FreeAddress(t testing.TB) string {
	return fmt.Sprintf("127.0.0.1:%d", FreePort(t))
}
