package routertest

import (
	"net"
	"sync/atomic"
	"time"
)

// Throttle returns a connection that carries at most bytesPerMS bytes per millisecond over nc, in each direction. For example, a
// value of 20 simulates a link of 160 kbit/s. Closing the result closes nc.
func Throttle(nc net.Conn, bytesPerMS int) net.Conn {
	near, far := net.Pipe()
	for _, pipe := range [][2]net.Conn{{nc, far}, {far, nc}} {
		go func() {
			defer pipe[0].Close()
			defer pipe[1].Close()
			for b := make([]byte, 10*bytesPerMS); ; time.Sleep(10 * time.Millisecond) {
				n, err := pipe[0].Read(b)
				if err != nil {
					return
				}
				if _, err := pipe[1].Write(b[:n]); err != nil {
					return
				}
			}
		}()
	}
	return near
}

// Silenceable returns a connection that discards the data of nc in both directions while isSilent is set, as if the other end had
// lost power.
func Silenceable(nc net.Conn, isSilent *atomic.Bool) net.Conn { return silenceableConn{nc, isSilent} }

type silenceableConn struct {
	net.Conn
	isSilent *atomic.Bool
}

func (c silenceableConn) Read(p []byte) (int, error) {
	for {
		if n, err := c.Conn.Read(p); err != nil || !c.isSilent.Load() {
			return n, err
		}
	}
}

func (c silenceableConn) Write(p []byte) (int, error) {
	if c.isSilent.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}
