package testenv

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"syscall"
	"testing"
	"time"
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
		if !refusesConnections(address) {
			reservation.Close()
			continue
		}
		t.Cleanup(func() { reservation.Close() })
		return port
	}
	t.Fatalf("no free port between %d and %d", low, high)
	return 0
}

// refusesConnections reports whether nothing listens at address.
//
// It does not find that out by listening. A process that another test is starting would inherit the listener, and keep it
// open until its exec.
func refusesConnections(address string) bool {
	conn, err := net.DialTimeout("tcp", address, time.Second)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

// FreeAddress returns a loopback address with a port from FreePort.
func FreeAddress(t testing.TB) string {
	return fmt.Sprintf("127.0.0.1:%d", FreePort(t))
}
