package endpoint

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// The incoming window of a session (2.5.6) is a number of frames, whatever their size. What a peer may send before it hears of us again
// should be bounded in bytes; but a window for the largest frames would let a peer with small messages wait for each few of them. So the
// window is cut to the frames that come: Config.WindowBytes of them.
//
// A window that was given is never taken back, since there are peers that count an unsigned number below zero then.

// incoming is the state of a session's incoming window. over and far are changed by those who read what came in, on other connections; the rest
// is guarded by the connection's lock.
type incoming struct {
	window   uint32 // transfers that the peer may still send by what our last flow said
	slack    uint32 // and so many more until it is a mistake: some peers don't look at the window
	renewAt  uint32 // what is left of the window when a flow is due
	frame    uint64 // payload of the frames that came lately
	payload  uint64 // since when transfers was measured
	measured uint64
	paused   bool // the reader waits for far, and then over

	heldBack
}

// heldBack counts the growing messages of one source.
type heldBack struct {
	over atomic.Int32 // too far ahead of who reads them: no more window
	far  atomic.Int32 // and much too far: a peer that had window left has used it
}

// Backpressured tells whether the peer may be unable to send because of those who read what came in: it has no more window, or its connection is
// not read.
func (s *Session) Backpressured() bool {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, other := range c.out {
		if other != nil && other.paused {
			return true
		}
	}
	return s.over.Load() > 0
}

const unlimitedWindow = math.MaxInt32

// UnlimitWindows gives the connection's sessions an incoming window that never closes. Memory stays bounded by the
// Budget, and the reader stops reading the socket while a Stream is too far ahead of its consumers, which delays all
// sessions of the connection (but see readsAheadLocked). Call it in Handler.Opened.
func (c *Conn) UnlimitWindows() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cfg.SessionWindow, c.cfg.WindowBytes = unlimitedWindow, 0
}

// Throttle(true) stops renewing the session's incoming window until a matching Throttle(false). Calls nest. The peer may
// still use the window that it has.
func (s *Session) Throttle(on bool) {
	if on {
		s.over.Add(1)
	} else if s.over.Add(-1) == 0 {
		s.reopen()
	}
}

// count keeps the number of n in step with what counts streams with any. It returns true if there is none left now.
func count(n *int, more bool, streams *atomic.Int32) (none bool) {
	if more {
		if *n++; *n == 1 {
			streams.Add(1)
		}
		return false
	}
	*n--
	return *n == 0 && streams.Add(-1) == 0
}

// leastWindow is the smallest window, in frames.
const leastWindow = 16

// measureOver is how many frames it takes to believe that they have become smaller.
const measureOver = 16

// renewWindowLocked opens the window again, for the next flow of whatever kind, unless what came in is to be read first.
func (s *Session) renewWindowLocked() {
	if s.over.Load() > 0 {
		return
	}
	cfg := &s.conn.cfg
	s.window = max(s.window, s.windowMostLocked())
	s.renewAt = s.window / 2
	s.slack = cfg.SessionWindow - min(s.window, cfg.SessionWindow)
}

// windowMostLocked is the window for frames as those that come.
func (s *Session) windowMostLocked() uint32 {
	cfg := &s.conn.cfg
	if cfg.WindowBytes == 0 {
		return cfg.SessionWindow
	}
	if s.frame == 0 {
		s.frame = uint64(cfg.MaxFrameSize)
	}
	if n := s.transfers - s.measured; n > 0 {
		if now := s.payload / n; now > s.frame || n >= measureOver {
			s.frame = max(now, (s.frame+now)/2, 1)
			s.measured, s.payload = s.transfers, 0
		}
	}
	frames := max(uint64(cfg.WindowBytes)/s.frame, leastWindow)
	return uint32(min(frames, uint64(cfg.SessionWindow)))
}

// waitsLocked tells whether nothing more is to be read until what came in is read. Never between nodes: they keep to their windows, and their
// other sessions must go on.
func (s *Session) waitsLocked() bool {
	s.paused = !s.conn.cfg.Internal && (s.far.Load() > 0 || s.paused && s.over.Load() > 0) && !s.conn.readsAheadLocked()
	return s.paused
}

// readsAheadLocked reports whether the reader should buffer a Stream that is too far ahead instead of pausing. A peer with
// unlimited windows may have written a whole message in front of the flow that its own consumer needs to receive that
// message, so pausing would deadlock. Buffering stops at half of the Budget.
func (c *Conn) readsAheadLocked() bool {
	if c.cfg.SessionWindow != unlimitedWindow || c.cfg.Budget.Used() >= c.cfg.Budget.Limit()/2 {
		return false
	}
	return slices.ContainsFunc(c.out, func(s *Session) bool {
		return s != nil && slices.ContainsFunc(s.byHandle, func(l *link) bool { return l != nil && l.snd != nil })
	})
}

// awaitReaders waits until those who read what came in have got on, and have made way. Their owner sees to it that they do; if not, the
// session ends, for the socket of a peer that is gone is not looked at meanwhile.
func (rd *reader) awaitReaders() {
	c, s := rd.c, rd.behind
	patience := time.NewTimer(c.cfg.WriteTimeout)
	defer patience.Stop()
	select {
	case <-c.stop:
	case <-c.poked:
	case <-patience.C:
		c.mu.Lock()
		defer c.mu.Unlock()
		if s.waitsLocked() {
			s.failLocked(amqp.Errorf(amqp.ErrCondResourceLimitExceeded, "no receiver has taken anything of a message for %v", c.cfg.WriteTimeout))
		}
	}
}

// takeFrameLocked counts a transfer. It fails the session if the peer may not send one.
func (s *Session) takeFrameLocked(payload int) bool {
	switch {
	case s.window > 0:
		s.window--
	case s.slack > 0:
		s.slack--
	default:
		s.failLocked(amqp.Errorf(amqp.ErrCondWindowViolation, "incoming-window of %d transfers is exceeded", s.conn.cfg.SessionWindow))
		return false
	}
	s.nextIncoming++
	s.transfers++
	s.payload += uint64(payload)
	s.flowDueLocked()
	return true
}

// flowDueLocked makes us owe a flow if the window is half used and may be opened again.
func (s *Session) flowDueLocked() {
	if s.window <= s.renewAt && !s.flowOwed && s.over.Load() == 0 {
		s.flowOwed = true
		s.dirtyLocked()
	}
}

// reopen gives the peer window again that was held back. Called without any lock.
func (s *Session) reopen() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.reopenLocked()
}

func (s *Session) reopenLocked() {
	if s.over.Load() > 0 || !s.liveLocked() {
		return
	}
	s.flowDueLocked()
	s.conn.owedLocked(nil)
	if s.paused {
		s.conn.pokeLocked()
	}
}
