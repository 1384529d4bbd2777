// Package tick schedules periodic work at multiples of its interval on the wall clock. The package also has two other helpers for
// background loops: [Sleep] and [Wake].
//
// An idle node spends most of its CPU time on waking up and going back to sleep, not on the work in between. Tickers that start
// at arbitrary times each cause separate wake-ups, but aligned tickers fire together. For example, tickers of 200 ms and 1 s wake
// the process five times per second when aligned, instead of six. If the nodes' clocks agree, periodic messages from other nodes
// arrive during the same wake-ups. Prefer multiples of 200 ms for intervals.
//
// Nothing depends on the wall clock being right, because a wait is measured on the monotonic clock and never exceeds the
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

// Poll is like Every, but slows down while there is no work: after f reports that it is idle, Poll waits for the next multiple of
// idleInterval.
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

// Wake wakes the goroutine that receives from ch, which must have a capacity of 1. Wake never blocks: several calls between two
// receives cause a single wake-up.
func Wake(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}
