package endpoint

import (
	"context"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// HoldEnd delays the response to the peer's end of this session, and to its close of the connection, until release is
// called. Use it for cleanup that the peer assumes complete once it has the response. A call in Handler.Detached is
// early enough even if the detach, end and close arrived together. release may be called from any goroutine, and more
// than once.
//
// A close is delayed by at most half of Config.CloseTimeout, and not at all once Run's context is done. A locally
// initiated end or close is never delayed.
func (s *Session) HoldEnd() (release func()) {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.endHolds++
	c.endHolds++
	return sync.OnceFunc(s.releaseHold)
}

func (s *Session) releaseHold() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.endHolds--
	c.endHolds--
	s.respondToEndLocked()
	c.signalWriterLocked(nil)
}

// respondToEndLocked schedules the response to the peer's end, once Handler.Ended has returned and no hold remains.
func (s *Session) respondToEndLocked() {
	if s.endRcvd && s.endHandled && s.endHolds == 0 && !s.needEnd && !s.endSent && !s.conn.closingLocked() {
		s.needEnd = true
		s.markDirtyLocked()
	}
}

// resetIfCloseIgnored makes the socket end with a TCP reset if the peer has not answered amqp:connection:forced.
//
// Python Proton stops reading at that error, and reconnects only when a write fails. After a reset, its next heartbeat does. After
// an orderly shutdown, only the second one would.
func (c *Conn) resetIfCloseIgnored() {
	c.mu.Lock()
	isIgnored := c.closeErr != nil && c.closeErr.Condition == amqp.ErrCondConnectionForced && !c.closeRcvd && !c.omitClose
	c.mu.Unlock()
	if socket := rawSocket(c.socket); socket != nil && isIgnored {
		resetSocketOnClose(socket)
	}
}

// PeerHasClosed reports whether the peer has closed the connection or its socket. It does not wait for the reader, which may
// still be handling what the peer sent before, as it is after this process was frozen.
func (c *Conn) PeerHasClosed() bool {
	c.mu.Lock()
	ended := c.closeRcvd || c.dead
	c.mu.Unlock()
	if simulated, ok := belowTLS(c.socket).(interface{ PeerHasClosed() bool }); ok {
		return ended || simulated.PeerHasClosed()
	}
	socket := rawSocket(c.socket)
	return ended || (socket != nil && socketPeerClosed(socket))
}

// OmitClose makes the connection end without a close frame, for a peer that crashes on one. That violates 2.4.3, and the
// peer does not learn the error.
func (c *Conn) OmitClose() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.omitClose = true
}

// closeWait is the condition that delays a pending close frame.
type closeWait uint8

const (
	closeWaitNone    closeWait = iota
	closeWaitHandler           // the Handler has not yet seen the links that the peer's close ended
	closeWaitHolds
)

// closeDueLocked reports whether the close frame should be written now.
func (c *Conn) closeDueLocked() bool {
	return c.needClose && (c.closeWait == closeWaitNone || (c.closeWait == closeWaitHolds && c.endHolds == 0))
}

// awaitWriter waits for the writer to send the last frame or fail. The reader has finished and dispatched all its
// events.
func (c *Conn) awaitWriter(ctx context.Context) {
	c.advanceCloseWait(closeWaitHandler, closeWaitHolds)
	select {
	case <-c.writerDone:
		return
	case <-ctx.Done():
	case <-time.After(c.cfg.CloseTimeout / 2): // leave the other half for writing
	}
	c.advanceCloseWait(closeWaitHolds, closeWaitNone)
	<-c.writerDone
}

func (c *Conn) advanceCloseWait(from, to closeWait) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closeWait == from {
		c.closeWait = to
		c.signalWriterLocked(nil)
	}
}
