package raft

import (
	"sync"
	"time"
)

// logRepeatInterval is the minimum time between two identical messages that a logLimiter allows. The limit is needed because the
// Raft library logs every failed RPC to a dead peer.
const logRepeatInterval = 10 * time.Second

// logLimiter rate-limits repeated log messages. Entries are never evicted, because there are only a few dozen distinct messages.
// The zero value is ready to use.
type logLimiter struct {
	mu sync.Mutex
	at map[string]*logHistory
}

type logHistory struct {
	last       time.Time
	suppressed int
}

// allow reports whether msg may be logged at now. If so, suppressed is the number of times that msg was dropped since it was last
// logged.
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
