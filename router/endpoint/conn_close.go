package endpoint

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// closeState tracks how a connection ends: by the exchange of close frames (2.4.3), or by the loss of the socket. It is guarded
// by Conn.mu.
type closeState struct {
	needed     bool      // this side must send a close frame
	deadline   time.Time // when the close handshake times out; zero until the close begins
	wait       closeWait
	endHolds   int  // Session.HoldEnd calls, over all sessions, that still delay the close
	omit       bool // end without sending the close frame (OmitClose)
	sent       bool
	received   bool
	discarding bool // all incoming frames except close are discarded
	dead       bool // the socket has failed or is closed; nothing more is written

	byApplication bool        // Close or Abort was called
	sentErr       *amqp.Error // the error to send in the close frame
	localErr      *amqp.Error // the peer's protocol violation, or the argument of Close
	peerErr       *amqp.Error
	ioErr         error

	stop    chan struct{} // The stop channel is closed to end all waits, once the connection is closing or dead. Receiving needs no lock.
	stopped bool
}

// hasBegunLocked reports whether the connection is closing, closed or dead.
func (s *closeState) hasBegunLocked() bool { return s.needed || s.sent || s.dead }

// isDueLocked reports whether the close frame should be written now.
func (s *closeState) isDueLocked() bool {
	return s.needed && (s.wait == closeWaitNone || (s.wait == closeWaitHolds && s.endHolds == 0))
}

func (s *closeState) stopLocked() {
	if !s.stopped {
		s.stopped = true
		close(s.stop)
	}
}

// isForcedAndUnansweredLocked reports whether this side closed with amqp:connection:forced and the peer has not responded.
func (s *closeState) isForcedAndUnansweredLocked() bool {
	return s.sentErr != nil && s.sentErr.Condition == amqp.ErrCondConnectionForced && !s.received && !s.omit
}

// runErrorLocked returns the result of Conn.Run. wasOpened says that the peer's open has arrived.
func (s *closeState) runErrorLocked(wasOpened bool) error {
	switch {
	case s.localErr != nil:
		return &LocalError{s.localErr}
	case s.peerErr != nil:
		return &PeerError{s.peerErr}
	case s.received || s.sent:
		return nil
	case !wasOpened:
		return fmt.Errorf("%w: %w", ErrHandshake, s.ioErr)
	}
	return fmt.Errorf("%w: %w", ErrDropped, s.ioErr)
}

// Close starts an orderly close, and sends err to the peer unless err is nil. Earlier settlements are still sent, but unwritten
// deliveries are lost. Close does not block: Run returns when the peer has responded, or after Config.CloseTimeout. Further calls
// do nothing.
//
// A server refuses a connection by calling Close before Handler.Opened returns. The server's open then has the property
// [PropEstablishmentFailed].
func (c *Conn) Close(err *amqp.Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closing.byApplication = true
	c.closeLocked(err)
}

// closeLocked starts a locally initiated close.
func (c *Conn) closeLocked(err *amqp.Error) {
	if c.closing.hasBegunLocked() {
		return
	}
	c.closing.needed = true
	c.closing.sentErr = err
	c.closing.localErr = err
	c.closing.discarding = true
	c.opening.refused = c.opening.deferred
	c.opening.deferred = false // Stop waiting for Handler.Opened, because the open must be sent before the close.
	c.closing.deadline = time.Now().Add(c.cfg.CloseTimeout)
	_ = c.nc.SetDeadline(c.closing.deadline)
	c.closing.stopLocked()
	c.signalWriterLocked(nil)
}

// Abort closes the socket without sending a close frame. Run returns shortly afterwards.
func (c *Conn) Abort() {
	c.mu.Lock()
	c.closing.byApplication = true
	c.markDeadLocked(net.ErrClosed)
	c.mu.Unlock()
	// Closing a TLS connection writes an alert, which can block for 5 s if the peer is silent.
	_ = belowTLS(c.socket).Close()
}

// markDeadLocked records that the socket is unusable and wakes all waiters.
func (c *Conn) markDeadLocked(err error) {
	if c.closing.dead {
		return
	}
	c.closing.dead = true
	if c.closing.ioErr == nil {
		c.closing.ioErr = err
	}
	c.closing.stopLocked()
	c.writer.wakeLocked()
}

// HoldEnd delays the response to the peer's end of this session, and to the peer's close of the connection, until release is
// called. Use HoldEnd for cleanup that must be complete when the peer receives the response. A call in Handler.Detached is early
// enough even if the detach, end and close arrived together. release may be called from any goroutine, and more than once.
//
// A close is delayed by at most half of Config.CloseTimeout, and not at all once Run's context is done. A locally initiated end
// or close is never delayed.
func (s *Session) HoldEnd() (release func()) {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.endHolds++
	c.closing.endHolds++
	return sync.OnceFunc(s.releaseHold)
}

func (s *Session) releaseHold() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.endHolds--
	c.closing.endHolds--
	s.respondToEndLocked()
	c.signalWriterLocked(nil)
}

// respondToEndLocked schedules the response to the peer's end, once Handler.Ended has returned and every HoldEnd has been
// released.
func (s *Session) respondToEndLocked() {
	if s.endRcvd && s.endHandled && s.endHolds == 0 && !s.needEnd && !s.endSent && !s.conn.closing.hasBegunLocked() {
		s.needEnd = true
		s.markDirtyLocked()
	}
}

// resetIfCloseIgnored makes the socket end with a TCP reset if the peer has not answered a close with amqp:connection:forced.
//
// The reset makes Python Proton reconnect sooner. Proton stops reading at that error, and reconnects only when a write fails.
// After a reset, Proton's next heartbeat fails. After an orderly TCP shutdown, only the second heartbeat would fail.
func (c *Conn) resetIfCloseIgnored() {
	c.mu.Lock()
	isIgnored := c.closing.isForcedAndUnansweredLocked()
	c.mu.Unlock()
	if socket := rawSocket(c.socket); socket != nil && isIgnored {
		resetSocketOnClose(socket)
	}
}

// IsClosing reports whether either side has begun to close the connection, or the peer has closed the socket. IsClosing checks
// the socket directly, because the reader may still be handling earlier frames, for example after this process was frozen.
func (c *Conn) IsClosing() bool {
	c.mu.Lock()
	ended := c.closing.received || c.closing.hasBegunLocked()
	c.mu.Unlock()
	if simulated, ok := belowTLS(c.socket).(interface{ PeerHasClosed() bool }); ok {
		return ended || simulated.PeerHasClosed()
	}
	socket := rawSocket(c.socket)
	return ended || (socket != nil && socketPeerClosed(socket))
}

// OmitClose makes the connection end without a close frame, for a peer that would crash on that frame. This violates 2.4.3, and
// the peer does not learn the error.
func (c *Conn) OmitClose() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closing.omit = true
}

// closeWait is the condition that delays a pending close frame.
type closeWait uint8

const (
	closeWaitNone    closeWait = iota
	closeWaitHandler           // the Handler has not yet been notified of the links that the peer's close ended
	closeWaitHolds
)

// awaitWriter waits for the writer to send the last frame or fail. Session.HoldEnd may delay the close frame for up to half of
// CloseTimeout. The reader must have finished and made all queued Handler calls.
func (c *Conn) awaitWriter(ctx context.Context) {
	c.advanceCloseWait(closeWaitHandler, closeWaitHolds)
	select {
	case <-c.writer.done:
		return
	case <-ctx.Done():
	case <-time.After(c.cfg.CloseTimeout / 2): // leave the other half for writing
	}
	c.advanceCloseWait(closeWaitHolds, closeWaitNone)
	<-c.writer.done
}

func (c *Conn) advanceCloseWait(from, to closeWait) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closing.wait == from {
		c.closing.wait = to
		c.signalWriterLocked(nil)
	}
}
