package tunnel

import (
	"time"
)

// watch closes the tunnel when nothing has arrived from the neighbor for timeout.
//
// yamux's own keepalive puts a time limit on ping responses and on writes. On a slow link, both queue behind data for far longer
// than failure detection may take. So each end sends pings (every 750 ms with the default timeout of 3 s), and any incoming byte
// shows that the neighbor is alive. TCP acknowledgments do not count, because the neighbor's kernel sends them even while the
// router hangs.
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
		// Ping blocks, so it runs on a separate goroutine to avoid delaying the checks. At most one ping is outstanding.
		select {
		case pings <- struct{}{}:
			go func() {
				_, _ = k.session.Ping() // the neighbor only needs to receive the ping
				<-pings
			}()
		default:
		}
	}
}

// checksPerTimeout is the number of pings and liveness checks in one Config.Timeout.
const checksPerTimeout = 4

// SetWriteDeadline does nothing, because yamux would close the connection when a write times out.
func (c *meteredConn) SetWriteDeadline(time.Time) error { return nil }
