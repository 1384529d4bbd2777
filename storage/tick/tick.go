// Package tick schedules periodic work at multiples of its interval on the wall clock. It also has the two other things
// that a background loop needs: [Sleep] and [Wake].
//
// An idle node spends most of its CPU time on waking up and going back to sleep, not on the work in between. Tickers
// that start at arbitrary times each cause their own wake-ups. Aligned ones share them, also with the messages from
// other nodes if the clocks agree. Prefer multiples of 200 ms for intervals.
//
// Nothing depends on the wall clock being right: a wait is measured on the monotonic clock and never exceeds its
// interval. A step of the wall clock only shortens one wait.
package tick

import (
	"context"
	"time"
)

// Next returns the first multiple of interval after t. The result keeps the monotonic reading of t.
func Next(t time.Time, interval time.Duration) time.Time {
	return t.Add(interval - t.Sub(t.Truncate(interval)))
}

// Until returns the time until the next multiple of interval.
func Until(interval time.Duration) time.Duration {
	now := time.Now()
	return Next(now, interval).Sub(now)
}

// Every calls f at each multiple of interval until ctx is done. It skips the multiples that pass while f runs.
func Every(ctx context.Context, interval time.Duration, f func()) {
	Poll(ctx, interval, interval, func() bool {
		f()
		return false
	})
}

// Poll is like Every, but after a call of f that reports idle, it waits for the next multiple of idleInterval instead.
func Poll(ctx context.Context, interval, idleInterval time.Duration, f func() (idle bool)) {
	timer := time.NewTimer(Until(interval))
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		}
		if idle := f(); idle {
			timer.Reset(Until(idleInterval))
		} else {
			timer.Reset(Until(interval))
		}
	}
}

// Sleep waits for d, without alignment. It returns false if ctx is done first.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}

// Wake wakes the goroutine that receives from ch, which must have a capacity of 1. It never blocks: calls between two
// receives are merged into one.
func Wake(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
