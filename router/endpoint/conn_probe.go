package endpoint

import (
	"fmt"
	"time"
)

// connProbe is the state of Conn.Probe. It is guarded by Conn.mu.
type connProbe struct {
	running   bool
	heartbeat bool // the writer must send a heartbeat, unless it has another frame to send
}

// Probe detects a peer whose host has silently disappeared, sooner than the idle timeout does. It sends an empty frame, which a
// restarted host answers with a TCP reset. On Linux, Probe also checks the socket when the given timeout has passed, and ends the
// connection as lost if TCP is still retransmitting and nothing has been acknowledged. A peer process that is only paused, or
// does not read, is not affected, because its kernel still responds.
//
// Probe does not block, and does nothing while an earlier probe is running.
func (c *Conn) Probe(timeout time.Duration) {
	before, _ := BytesAcked(c.socket)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.probe.running {
		return
	}
	c.probe = connProbe{running: true, heartbeat: true}
	c.signalWriterLocked(nil)
	time.AfterFunc(timeout, func() {
		after, _ := BytesAcked(c.socket)
		socket := rawSocket(c.socket)
		c.mu.Lock()
		c.probe.running = false
		lost := after == before && socket != nil && socketRetransmits(socket)
		if lost {
			c.markDeadLocked(fmt.Errorf("the peer's host has acknowledged nothing for %v", timeout))
		}
		c.mu.Unlock()
		if lost {
			_ = c.socket.Close()
		}
	})
}
