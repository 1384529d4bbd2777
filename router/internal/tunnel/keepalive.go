package tunnel

import (
	"time"
)

// watch closes the tunnel if the neighbor stays silent for the timeout.
//
// Each end sends pings (every 750 ms with the default timeout of 3 s), and any incoming byte shows that the neighbor is alive.
// TCP acknowledgments do not count, because the neighbor's kernel sends them even while the router hangs.
//
// yamux's own keepalive would close a healthy tunnel on a slow link. It puts a time limit on ping responses and on writes, and
// both can queue behind data for longer than that.
func (k *tunnel) watch(timeout time.Duration) {
	ticker := time.NewTicker(timeout / pingsPerTimeout)
	defer ticker.Stop()
	deadline := time.NewTimer(timeout)
	defer deadline.Stop()
	pings := make(chan struct{}, 1)
	for {
		select {
		case <-k.session.CloseChan():
			return
		case <-deadline.C:
			silence := k.nc.silence()
			if silence >= timeout {
				k.timedOut.Store(true)
				k.session.Close()
				return
			}
			deadline.Reset(timeout - silence)
		case <-ticker.C:
			// Ping blocks, so it runs on a separate goroutine to avoid delaying the deadline. At most one ping is outstanding.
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
}

// silence returns the time since the last byte was read, or since the tunnel was opened.
func (c *meteredConn) silence() time.Duration {
	return time.Since(c.opened) - time.Duration(c.lastRead.Load())
}

// pingsPerTimeout is the number of pings in one Config.Timeout.
const pingsPerTimeout = 4

// SetWriteDeadline does nothing, so that yamux cannot limit the time of a write. A write may take long on a slow link, and yamux
// would close the connection if the write timed out.
func (c *meteredConn) SetWriteDeadline(time.Time) error { return nil }
