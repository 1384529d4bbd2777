package logging

import (
	"sync"
	"time"
)

// repeatInterval is the minimum time between two equal messages that pass a Limiter. The Raft library logs every
// failed RPC to a dead peer.
const repeatInterval = 10 * time.Second

// Limiter tracks when each message was last logged. There are only a few dozen messages. The zero value is
// ready to use.
type Limiter struct {
	mu sync.Mutex
	at map[string]*history
}

type history struct {
	last       time.Time
	suppressed int
}

// Allow reports whether msg may be logged at now. If so, it also returns how often it has refused msg since the last
// time.
func (s *Limiter) Allow(msg string, now time.Time) (suppressed int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.at == nil {
		s.at = map[string]*history{}
	}
	e := s.at[msg]
	if e == nil {
		e = &history{}
		s.at[msg] = e
	} else if now.Sub(e.last) < repeatInterval {
		e.suppressed++
		return 0, false
	}
	suppressed, e.suppressed, e.last = e.suppressed, 0, now
	return suppressed, true
}
