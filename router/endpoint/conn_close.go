package endpoint

import (
	"context"
	"sync"
	"time"
)

// HoldEnd keeps the engine from answering the peer's end of this session, and its close of the connection, until release is called. It is for work that a
// link leaves behind, which a peer takes for done when it has its answer. Called in Handler.Detached it is in time, also if detach, end and close have
// come together. release may be called from any goroutine, and more than once.
//
// A close waits for half of Config.CloseTimeout at most, and not once the context of Run is done. An end or close of ours does not wait.
func (s *Session) HoldEnd() (release func()) {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.holds++
	c.holds++
	return sync.OnceFunc(s.unhold)
}

func (s *Session) unhold() {
	c := s.conn
	c.mu.Lock()
	defer c.mu.Unlock()
	s.holds--
	c.holds--
	s.answerEndLocked()
	c.owedLocked(nil)
}

// answerEndLocked answers the peer's end when the handler knows of it and does not hold it.
func (s *Session) answerEndLocked() {
	if s.endRcvd && s.endTold && s.holds == 0 && !s.endOwed && !s.endSent && !s.conn.closedLocked() {
		s.endOwed = true
		s.dirtyLocked()
	}
}

// closeWait is what a close that is owed waits for.
type closeWait uint8

const (
	waitsForNothing closeWait = iota
	waitsForHandler           // which is not told yet of the links that the peer's close has ended
	waitsForHolds
)

// closeDueLocked tells whether our close is to go out now.
func (c *Conn) closeDueLocked() bool {
	return c.closeOwed && (c.closeWait == waitsForNothing || c.closeWait == waitsForHolds && c.holds == 0)
}

// awaitWriter returns when the last frame is written, or can't be. All is read by now, and the handler has been told of it.
func (c *Conn) awaitWriter(ctx context.Context) {
	c.relaxClose(waitsForHandler, waitsForHolds)
	select {
	case <-c.writerDone:
		return
	case <-ctx.Done():
	case <-time.After(c.cfg.CloseTimeout / 2): // the other half is for writing
	}
	c.relaxClose(waitsForHolds, waitsForNothing)
	<-c.writerDone
}

func (c *Conn) relaxClose(from, to closeWait) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closeWait == from {
		c.closeWait = to
		c.owedLocked(nil)
	}
}
