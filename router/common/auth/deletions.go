package auth

import (
	"context"
	"maps"
	"sync"

	"golang.org/x/time/rate"
)

// Every request that destroys stored messages must be audited (G13), but no user may flood the log (G15). So these audit records
// are never dropped, and each user's deletions are rate limited instead. For example, a burst of 1,500 deletions takes 5 s: the
// first 1,000 are not delayed, and the rest proceed at 100 per second.
const (
	deletionBurst      = 1000
	deletionsPerSecond = 100
)

// deletionLimiters holds the limiters of the users who have recently destroyed messages.
type deletionLimiters struct {
	mu    sync.Mutex
	users map[string]*rate.Limiter
}

// AuditDeletion records a request that has, or may have, destroyed stored messages. It then blocks until the user's rate limit
// allows the record, or until ctx ends. For this to throttle a flood, the caller must limit each user's concurrent calls, and the
// client must not be able to cancel ctx.
func (g *Guard) AuditDeletion(ctx context.Context, a Actor, message string, attrs ...any) {
	g.Audit(a, message, attrs...)
	_ = g.DeletionLimiter(a.User).Wait(ctx) // the request has already taken effect, so it must not fail
}

// DeletionLimiter returns the user's rate limiter that AuditDeletion waits on, for callers that must not block. Use the limiter
// immediately and only once, because the Guard discards limiters that have refilled.
func (g *Guard) DeletionLimiter(user string) *rate.Limiter {
	if user == Anonymous && !g.cfg.Required {
		// All clients share this name, so do not limit it. Any anonymous client could flood the log through the admin API anyway.
		return rate.NewLimiter(rate.Inf, 0)
	}
	p := &g.deletions
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.users[user] == nil {
		maps.DeleteFunc(p.users, func(_ string, l *rate.Limiter) bool { return l.Tokens() >= deletionBurst })
		p.users[user] = rate.NewLimiter(deletionsPerSecond, deletionBurst)
	}
	return p.users[user]
}
