package account

import (
	"sync"
	"sync/atomic"
	"time"
)

// Rate is a token bucket that can go into debt: a caller may reserve tokens that have not been earned yet, and then waits until
// they are. Callers therefore proceed in the order of their reservations. The zero value has no limit. A Rate is safe for
// concurrent use.
//
// For example, with a limit of 100 per second and a burst of 1 s, a full bucket grants 100 tokens immediately. If two more
// callers then reserve 50 tokens each, the first must wait 500 ms, and the second 1 s.
//
// Unlike rate.Limiter of golang.org/x/time, Rate lets callers read the limit without a lock, and clears the debt when the limit
// changes.
type Rate struct {
	limit atomic.Uint64

	mu        sync.Mutex
	burst     time.Duration
	paidUntil time.Time // when all reserved tokens will have been earned
	delays    uint64

	second            int64  // the second being counted, in Unix time
	current, previous uint64 // tokens reserved in that second, and in the preceding second
}

// Set sets the limit in tokens per second. burst is how long unused tokens accumulate. A limit of 0 or Unlimited disables rate
// limiting.
func (r *Rate) Set(limit uint64, burst time.Duration) {
	if !isLimit(limit) {
		limit = 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.burst = burst
	if r.limit.Swap(limit) != limit {
		r.paidUntil = time.Time{}
	}
}

// Limit returns the tokens per second. It returns 0 if there is no limit, or r is nil.
func (r *Rate) Limit() uint64 {
	if r == nil {
		return 0
	}
	return r.limit.Load()
}

// Reserve takes n tokens, and returns how long the caller must wait before using the tokens.
func (r *Rate) Reserve(n uint64) time.Duration {
	limit := r.Limit()
	if limit == 0 {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	r.advanceLocked(now)
	r.current += n
	if oldest := now.Add(-r.burst); r.paidUntil.Before(oldest) {
		r.paidUntil = oldest
	}
	r.paidUntil = r.paidUntil.Add(time.Duration(n * uint64(time.Second) / limit))
	wait := max(r.paidUntil.Sub(now), 0)
	if wait > 0 {
		r.delays++
	}
	return wait
}

// Refund gives back n tokens that were reserved and will not be used.
func (r *Rate) Refund(n uint64) {
	limit := r.Limit()
	if limit == 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.paidUntil = r.paidUntil.Add(-time.Duration(n * uint64(time.Second) / limit))
}

// recent returns the tokens reserved in the last whole second, and how many reservations have ever had to wait.
func (r *Rate) recent() (tokens, delays uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.advanceLocked(time.Now())
	return r.previous, r.delays
}

func (r *Rate) advanceLocked(now time.Time) {
	switch now.Unix() {
	case r.second:
		return
	case r.second + 1:
		r.previous = r.current
	default:
		r.previous = 0
	}
	r.second = now.Unix()
	r.current = 0
}
