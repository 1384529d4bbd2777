package endpoint

import (
	"math"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// This file manages a session's incoming window, which is the number of transfer frames that the peer may send (AMQP 2.5.6). The
// window counts frames of any size, but memory must be bounded in bytes, and a window sized for the largest frames would throttle
// a peer that sends small messages. The window is therefore Config.WindowBytes divided by the recent frame size. For example, 1
// MiB gives 16 frames of 64 KiB, or 1024 frames of 1 KiB. A busy session can borrow further bytes, which is called a loan
// (session_loan.go).
//
// A granted window is reduced only when a loan expires. Reductions are avoided because, if transfers are in flight, some peers
// underflow an unsigned counter and ignore the window until the next flow.
//
// The window also slows the sender of a Stream (a large message that is forwarded while it arrives). Each receiver reads the
// Stream through a Tap. A Tap that falls too far behind is "lagging", and stops the renewal of the window. A Tap that falls
// behind by a further margin is "overrun", and makes the connection's reader goroutine stop reading the socket.

// incomingWindow is the state of a session's incoming window. The backpressure counters are updated by Taps on other
// connections; the other fields are guarded by Conn.mu.
type incomingWindow struct {
	window      uint32 // transfers that the peer may still send according to the last flow
	slack       uint32 // further transfers that are tolerated after window reaches 0, because some peers ignore the window
	renewAt     uint32 // when window has fallen to this value, a flow is sent to renew the window
	avgPayload  uint64 // moving average of the payload bytes per frame
	sampleBytes uint64 // payload bytes in the current sample, from which avgPayload is next updated
	sampleStart uint64 // Session.transfers at the start of the current sample
	paused      bool   // the reader paused because of an overrun, and waits until no Stream lags

	loan windowLoan
	backpressure
}

// backpressure counts the Streams whose Taps are too far behind, for one source of Streams (a session or a Feed).
type backpressure struct {
	lagging atomic.Int32 // Streams with a lagging Tap, plus Throttle calls; the window is not renewed while positive
	overrun atomic.Int32 // Streams with an overrun Tap; the reader pauses while positive
}

// Backpressured reports whether the engine may be keeping the peer from sending on this session. The engine does so by not
// renewing the window or by not reading the socket, when a [Tap] lags or memory is short.
func (s *Session) Backpressured() bool {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	return s.backpressuredLocked()
}

func (s *Session) backpressuredLocked() bool {
	return s.conn.rd.waitingLink != nil || s.waitsForTapsLocked()
}

func (s *Session) waitsForTapsLocked() bool {
	for _, other := range s.conn.sessions.byLocalChannel {
		if other != nil && other.paused {
			return true
		}
	}
	return s.lagging.Load() > 0
}

const unlimitedWindow = math.MaxInt32

// UnlimitWindows gives the connection's sessions an incoming window that never closes. Call UnlimitWindows in Handler.Opened.
//
// Memory stays bounded by the Budget, and the reader stops reading the socket while a Tap is overrun, which delays all sessions
// of the connection. If the peer also receives on this connection, stopping could deadlock (see readsAheadLocked), so the reader
// first buffers up to half of the Budget.
func (c *Conn) UnlimitWindows() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cfg.SessionWindow = unlimitedWindow
	c.cfg.WindowBytes = 0
	c.cfg.WidenWindow = false
}

// Throttle pauses or resumes the peer's transfers.
// Throttle(true) stops renewing the session's incoming window until a matching Throttle(false). Calls nest. The peer may still
// use the window that was already granted.
func (s *Session) Throttle(on bool) {
	if on {
		s.lagging.Add(1)
	} else if s.lagging.Add(-1) == 0 {
		s.resume()
	}
}

// adjustLagCount records that a Tap has fallen too far behind (increment is true) or has caught up. *n counts such Taps in one
// Stream. The parameter streams is a backpressure counter, which counts the Streams that have at least one such Tap. The result
// is true if this call has brought that counter to zero.
func adjustLagCount(n *int, increment bool, streams *atomic.Int32) (none bool) {
	if increment {
		if *n++; *n == 1 {
			streams.Add(1)
		}
		return false
	}
	*n--
	return *n == 0 && streams.Add(-1) == 0
}

// minWindow is the smallest window that WindowBytes can produce, in frames.
const minWindow = 16

// minSampleFrames is the number of frames needed to lower the frame size estimate. An increase takes effect at once.
const minSampleFrames = 16

// renewWindowLocked reopens the window for the next flow, unless the session is under backpressure.
func (s *Session) renewWindowLocked() {
	if s.lagging.Load() > 0 {
		return
	}
	cfg := &s.conn.cfg
	s.window = max(s.window, s.targetWindowLocked())
	s.renewAt = s.window / 2
	s.slack = cfg.SessionWindow - min(s.window, cfg.SessionWindow)
}

// narrowWindowLocked reduces the window to the target size, and schedules a flow. The difference moves to slack, so that
// transfers within the old window are still tolerated.
func (s *Session) narrowWindowLocked() {
	target := s.targetWindowLocked()
	if s.window <= target || !s.liveLocked() {
		return
	}
	s.slack += s.window - target
	s.window = target
	s.needFlow = true
	s.markDirtyLocked()
	s.conn.signalWriterLocked(nil)
}

// targetWindowLocked updates the frame size estimate and returns the window that matches it.
func (s *Session) targetWindowLocked() uint32 {
	cfg := &s.conn.cfg
	if cfg.WindowBytes == 0 {
		return cfg.SessionWindow
	}
	if s.avgPayload == 0 {
		s.avgPayload = uint64(cfg.MaxFrameSize)
	}
	if n := s.transfers - s.sampleStart; n > 0 {
		if avg := s.sampleBytes / n; avg > s.avgPayload || n >= minSampleFrames {
			s.avgPayload = max(avg, (s.avgPayload+avg)/2, 1)
			s.sampleStart = s.transfers
			s.sampleBytes = 0
		}
	}
	// Do not borrow once the session has ended (s.notified). notifyEndedLocked has repaid the loan, and nothing would repay a new
	// loan.
	if !s.notified {
		s.borrowLocked(int64(cfg.SessionWindow)*int64(s.avgPayload) - cfg.WindowBytes)
	}
	frames := max(uint64(cfg.WindowBytes+s.loan.bytes)/s.avgPayload, minWindow)
	return uint32(min(frames, uint64(cfg.SessionWindow)))
}

// mustPauseLocked reports whether the reader must pause so that the session's Taps can catch up. The pause begins when a Tap is
// overrun, and lasts until no Tap lags. An internal connection (between nodes) never pauses, because the peer respects the
// window, and the connection's other sessions must continue.
func (s *Session) mustPauseLocked() bool {
	s.paused = !s.conn.cfg.Internal && (s.overrun.Load() > 0 || (s.paused && s.lagging.Load() > 0)) && !s.conn.readsAheadLocked()
	return s.paused
}

// readsAheadLocked reports whether the reader should keep buffering a Stream whose Tap is overrun, instead of pausing. Pausing
// could deadlock a peer that has unlimited windows, and both publishes and consumes the message on this connection. The Tap waits
// for a flow from the peer's consumer, but the peer may have written the whole message ahead of that flow, so a paused reader
// would never reach the flow. Buffering stops under memory pressure, which begins when half of the Budget is in use.
func (c *Conn) readsAheadLocked() bool {
	if c.cfg.SessionWindow != unlimitedWindow || c.cfg.Budget == nil || c.cfg.Budget.UnderPressure() {
		return false
	}
	return c.sessions.hasLinkLocked(func(l *link) bool { return l.snd != nil })
}

// awaitTaps blocks until the lagging Taps of rd.pausedSession advance or the reader is interrupted. A paused reader
// cannot detect a dead peer, so the session fails after Config.WriteTimeout.
func (rd *reader) awaitTaps() {
	c, s := rd.c, rd.pausedSession
	select {
	case <-c.closing.stop:
	case <-c.interrupt:
	case <-time.After(c.cfg.WriteTimeout):
		c.mu.Lock()
		defer c.mu.Unlock()
		if s.mustPauseLocked() {
			s.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded,
				"no receiver has read any of the message for %v", c.cfg.WriteTimeout))
		}
	}
}

func (s *Session) consumeWindowLocked(payload int) bool {
	switch {
	case s.window > 0:
		s.window--
	case s.slack > 0:
		s.slack--
	default:
		s.failLocked(amqp.Errorf(amqp.ErrCondWindowViolation, "incoming-window of %d transfers exceeded", s.conn.cfg.SessionWindow))
		return false
	}
	s.nextIncoming++
	s.transfers++
	s.sampleBytes += uint64(payload)
	s.loan.received(&s.conn.cfg, int64(payload), s.conn.rd.lastFrame)
	s.maybeRenewWindowLocked()
	return true
}

func (s *Session) maybeRenewWindowLocked() {
	if s.window <= s.renewAt && !s.needFlow && s.lagging.Load() == 0 {
		s.needFlow = true
		s.markDirtyLocked()
	}
}

// resume implements streamSource by renewing the window and waking a paused reader.
func (s *Session) resume() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.resumeLocked()
}

func (s *Session) resumeLocked() {
	if s.lagging.Load() > 0 || !s.liveLocked() {
		return
	}
	s.maybeRenewWindowLocked()
	s.conn.signalWriterLocked(nil)
	if s.paused {
		s.conn.interruptReaderLocked()
	}
}
