package raft

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
)

// logRepeatInterval is the minimum time between two equal messages from the Raft library, which logs every failed RPC
// to a dead peer.
const logRepeatInterval = 10 * time.Second

// libLogger sends the Raft library's log to slog, one level lower (its Info becomes Debug), and rate-limits each
// message.
type libLogger struct {
	hclog.Logger // discards Trace and Debug, and supplies the methods that the library does not use
	out          *slog.Logger
	args         []any
	limiter      *logLimiter
}

func newLibLogger(out *slog.Logger) hclog.Logger {
	return &libLogger{Logger: hclog.NewNullLogger(), out: out, limiter: &logLimiter{at: map[string]*logHistory{}}}
}

func (l *libLogger) emit(level slog.Level, msg string, args []any) {
	ctx := context.Background()
	if !l.out.Enabled(ctx, level) {
		return
	}
	suppressed, ok := l.limiter.allow(msg, time.Now())
	if !ok {
		return
	}
	all := slices.Concat(l.args, args)
	for i, a := range all {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 { // a deferred Sprintf
			if format, ok := f[0].(string); ok {
				all[i] = fmt.Sprintf(format, f[1:]...)
			}
		}
	}
	if suppressed > 0 {
		all = append(all, "suppressed", suppressed)
	}
	l.out.Log(ctx, level, msg, all...)
}

func (l *libLogger) Info(msg string, args ...any) { l.emit(slog.LevelDebug, msg, args) }
func (l *libLogger) Warn(msg string, args ...any) { l.emit(slog.LevelInfo, msg, args) }

func (l *libLogger) Error(msg string, args ...any) {
	level := slog.LevelWarn
	if slices.Contains(args, any(ErrNotLeader)) {
		level = slog.LevelDebug // the transport drops the requests of a former leader
	}
	l.emit(level, msg, args)
}

func (l *libLogger) With(args ...any) hclog.Logger {
	c := *l
	c.args = slices.Concat(l.args, args)
	return &c
}

// logLimiter tracks when each message was last logged. The library has only a few dozen messages.
type logLimiter struct {
	mu sync.Mutex
	at map[string]*logHistory
}

type logHistory struct {
	last       time.Time
	suppressed int
}

func (s *logLimiter) allow(msg string, now time.Time) (suppressed int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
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
