package raft

import (
	"sync"
	"time"
)

// logRepeatInterval is the minimum time between two equal messages that pass a logLimiter. The Raft library logs every
// failed RPC to a dead peer.
const logRepeatInterval = 10 * time.Second

// logLimiter tracks when each message was last logged. There are only a few dozen messages. The zero value is
// ready to use.
type logLimiter struct {
	mu sync.Mutex
	at map[string]*logHistory
}

type logHistory struct {
	last       time.Time
	suppressed int
}

// allow reports whether msg may be logged at now. If so, it also returns how often it has refused msg since the last
// time.
func (s *logLimiter) allow(msg string, now time.Time) (suppressed int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.at == nil {
		s.at = map[string]*logHistory{}
	}
	e := s.at[msg]
	if e == nil {
		e = &logHistory{}
		s.at[msg] = e
	} else if now.Sub(e.last) < logRepeatInterval {
		e.suppressed++
		return 0, false
	}
	suppressed, e.suppressed, e.last = e.suppressed, 0, now
	return suppressed, true
}
