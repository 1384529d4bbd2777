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

// AuditDeletion writes the audit record of a request that has, or may have, destroyed stored messages. It then throttles the
// user, by blocking until the user is within the rate limit or ctx ends. The blocking slows a flood only if the caller limits
// each user's concurrent calls, and the client cannot cancel ctx.
func (g *Guard) AuditDeletion(ctx context.Context, a Actor, message string, attrs ...any) {
	g.Audit(a, message, attrs...)
	// Ignore the error, because the deletion has already happened and must not be reported as failed.
	_ = g.DeletionLimiter(a.User).Wait(ctx)
}

// DeletionLimiter returns the user's deletion rate limiter, for callers that cannot block in AuditDeletion. Do not keep the
// limiter, because the Guard discards idle limiters and creates new ones on demand.
func (g *Guard) DeletionLimiter(user string) *rate.Limiter {
	if user == Anonymous && !g.cfg.Required {
		// Do not limit anonymous clients. They all share one name, so one client would throttle all others. A limit would not
		// protect the log either, because any anonymous client can flood the log through the admin API.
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
