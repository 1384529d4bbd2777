package tunnel

import (
	"time"
)

// yamux takes a neighbour for dead whose answer to a ping does not come in time, or who does not take a write in time. On a poor line both wait behind what was sent before, for much longer
// than it should take to notice that a neighbour is gone. So a neighbour is alive here while anything comes from it: its own pings, if nothing else, which wait for nothing that goes the other
// way. That its side confirms what was sent proves nothing: the system does so also while the router hangs.

// watch ends a carrier when its neighbour has been silent for Config.Patience.
func (k *carrier) watch(patience time.Duration) {
	look := time.NewTicker(patience / looks)
	defer look.Stop()
	heard, alive := k.nc.heard.Load(), time.Now()
	pings := make(chan struct{}, 1)
	for {
		select {
		case <-k.session.CloseChan():
			return
		case now := <-look.C:
			if h := k.nc.heard.Load(); h != heard {
				heard, alive = h, now
			}
			if now.Sub(alive) >= patience {
				k.session.Close()
				return
			}
		}
		select {
		case pings <- struct{}{}:
			go func() {
				_, _ = k.session.Ping() // whether or not there is an answer, the neighbour hears it
				<-pings
			}()
		default:
		}
	}
}

// looks is how often in its patience a router looks at a neighbour.
const looks = 4

// SetWriteDeadline does nothing: yamux would end the connection.
func (c *counted) SetWriteDeadline(time.Time) error { return nil }
