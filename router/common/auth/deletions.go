package auth

import (
	"context"
	"maps"
	"sync"

	"golang.org/x/time/rate"
)

// Every request that destroys stored messages is recorded (G13), and yet no user may fill the log (G15). So the
// records are never left out, and the requests of a user who causes too many are slowed instead.
const (
	deletionBurst      = 1000
	deletionsPerSecond = 100
)

// deletionLimiters holds the limiters of the users who have recently destroyed messages.
type deletionLimiters struct {
	mu    sync.Mutex
	users map[string]*rate.Limiter
}

// AuditDeletion records a request that has destroyed stored messages, or may have. It then waits until the user's pace
// allows for the record, or ctx ends. To slow a flood, the caller must bound a user's concurrent calls, and the client
// must not be able to end ctx.
func (g *Guard) AuditDeletion(ctx context.Context, a Actor, message string, attrs ...any) {
	g.Audit(a, message, attrs...)
	_ = g.DeletionLimiter(a.User).Wait(ctx) // the request has taken effect, so it cannot fail any more
}

// DeletionLimiter returns the limiter of AuditDeletion, for callers that must not block. Use it at once, and only once.
func (g *Guard) DeletionLimiter(user string) *rate.Limiter {
	if user == Anonymous && !g.cfg.Required {
		// All clients have this name, and any of them could also fill the log through the admin API.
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
