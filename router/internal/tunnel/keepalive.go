package tunnel

import (
	"time"
)

// watch closes the tunnel when nothing has arrived from the neighbor for timeout.
//
// yamux's own keepalive times ping responses and writes, which on a slow link queue behind data for far longer than
// failure detection may take. So each end sends pings, and any incoming byte counts as a sign of life. TCP
// acknowledgements do not count, because the kernel sends them even while the router hangs.
func (k *tunnel) watch(timeout time.Duration) {
	ticker := time.NewTicker(timeout / checksPerTimeout)
	defer ticker.Stop()
	read := k.nc.read.Load()
	alive := time.Now()
	pings := make(chan struct{}, 1)
	for {
		select {
		case <-k.session.CloseChan():
			return
		case now := <-ticker.C:
			if h := k.nc.read.Load(); h != read {
				read = h
				alive = now
			}
			if now.Sub(alive) >= timeout {
				k.session.Close()
				return
			}
		}
		// Ping blocks, so it runs on its own goroutine and cannot delay the checks. At most one runs at a time.
		select {
		case pings <- struct{}{}:
			go func() {
				_, _ = k.session.Ping() // only the ping matters, not its response
				<-pings
			}()
		default:
		}
	}
}

// checksPerTimeout is the number of pings and liveness checks in one Config.Timeout.
const checksPerTimeout = 4

// SetWriteDeadline does nothing, because yamux closes the connection when a write times out.
func (c *meteredConn) SetWriteDeadline(time.Time) error { return nil }
