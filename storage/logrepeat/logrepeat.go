// Package logrepeat suppresses the repeats of a log line that a retry loop, or every Raft group at once, would write.
package logrepeat

import (
	"sync"
	"time"
)

// maxKeys bounds the keys that a Limiter remembers, because a key may contain a peer's text.
const maxKeys = 64

// Limiter remembers when recent lines were logged. The zero value is ready to use, and is safe for concurrent use.
type Limiter struct {
	mu   sync.Mutex
	last map[string]time.Time
}

// Allow reports whether to log the line that key identifies, which is the case unless it was allowed less than interval ago.
func (l *Limiter) Allow(key string, interval time.Duration) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if at, ok := l.last[key]; ok && time.Since(at) < interval {
		return false
	}
	if l.last == nil || len(l.last) == maxKeys {
		l.last = map[string]time.Time{} // at worst, a line is logged again too early
	}
	l.last[key] = time.Now()
	return true
}
