package tunnel

import (
	"time"
)

// watch closes the tunnel if the neighbor stays silent for longer than the timeout.
//
// Each end sends pings (every 750 ms with the default timeout of 3 s), and any incoming byte shows that the neighbor is alive.
// TCP acknowledgments do not count, because the neighbor's kernel sends them even while the router hangs.
//
// yamux's own keepalive would close a healthy tunnel on a slow link. It puts a time limit on ping responses and on writes, and
// both can queue behind data for longer than that.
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
				k.timedOut.Store(true)
				k.session.Close()
				return
			}
		}
		// Ping blocks, so it runs on a separate goroutine to avoid delaying the checks. At most one ping is outstanding.
		select {
		case pings <- struct{}{}:
			go func() {
				_, _ = k.session.Ping() // The response does not matter: the ping only shows the neighbor that this router is alive.
				<-pings
			}()
		default:
		}
	}
}

// checksPerTimeout is the number of pings and liveness checks in one Config.Timeout.
const checksPerTimeout = 4

// SetWriteDeadline does nothing, so that yamux cannot limit the time of a write. A write may take long on a slow link, and yamux
// would close the connection if the write timed out.
func (c *meteredConn) SetWriteDeadline(time.Time) error { return nil }
