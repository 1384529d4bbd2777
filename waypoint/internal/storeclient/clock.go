package storeclient

import (
	"sync/atomic"
	"time"
)

// Clock returns the time since an arbitrary origin. A Clock never runs backward, and keeps running while the process is stopped
// or the machine sleeps. Every publish reads the Clock, so the call must be fast.
type Clock func() time.Duration

// monotonic returns a Clock that may stop while the machine sleeps. It is the fallback for systems without a boot clock, which is
// a monotonic clock that also counts the time asleep.
func monotonic() Clock {
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}

// sleepClock rereads the boot clock when the last reading is older than maxBootReadingAge, or when the wall clock and the
// monotonic clock have diverged by more than maxClockSkew since that reading.
const (
	maxBootReadingAge = 50 * time.Millisecond
	maxClockSkew      = 5 * time.Millisecond
)

// sleepClock returns a Clock that is as accurate as the boot clock and almost as cheap as the monotonic clock. The boot clock
// includes sleep, but costs a system call of up to a microsecond.
//
// sleepClock caches the boot clock's offset from the monotonic clock. It rereads the offset after maxBootReadingAge, and whenever
// the wall clock diverges from the monotonic clock. For example, a sleep of 10 s advances the wall clock but not the monotonic
// clock. That exceeds maxClockSkew (5 ms), so the next call rereads the offset, and the result includes the 10 s.
//
// A sleep goes unnoticed only if the wall clock is set back by the same amount within the same few milliseconds. The argument
// fast reads the monotonic clock and the wall clock, and boot reads the boot clock.
func sleepClock(fast func() (mono, wall time.Duration), boot func() time.Duration) Clock {
	type reading struct {
		mono       time.Duration
		wallOffset time.Duration // wall - mono
		bootOffset time.Duration // boot - mono
	}
	var last atomic.Pointer[reading]
	read := func() *reading {
		for {
			before := last.Load()
			mono, wall := fast()
			r := &reading{mono: mono, wallOffset: wall - mono, bootOffset: boot() - mono}
			if before != nil {
				// Never lower the offset, or the clock would run backward. An earlier offset can be too high, if the goroutine
				// was preempted between reading the monotonic clock and reading the boot clock.
				r.bootOffset = max(r.bootOffset, before.bootOffset)
			}
			if last.CompareAndSwap(before, r) {
				return r
			}
		}
	}
	return func() time.Duration {
		mono, wall := fast()
		r := last.Load()
		if r == nil || mono-r.mono > maxBootReadingAge || (wall-mono-r.wallOffset).Abs() > maxClockSkew {
			r = read()
		}
		return mono + r.bootOffset
	}
}
