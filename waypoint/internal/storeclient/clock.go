package storeclient

import (
	"sync/atomic"
	"time"
)

// Clock returns the time since an arbitrary origin. It never runs backward, and keeps running while the process is
// stopped or the machine sleeps. It is read for every publish, so it must be fast.
type Clock func() time.Duration

// monotonic returns a Clock that may stop while the machine sleeps, for systems that have no better one.
func monotonic() Clock {
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}

// sleepClock rereads the boot clock when its last reading is older than maxBootReadingAge, or when the wall clock and the
// monotonic clock have diverged by more than maxClockSkew since then.
const (
	maxBootReadingAge = 50 * time.Millisecond
	maxClockSkew      = 5 * time.Millisecond
)

// sleepClock returns a Clock that is as accurate as boot and almost as cheap as fast. The boot clock includes sleep but
// costs a system call, up to a microsecond. It is therefore cached, and reread when the wall clock moves away from the
// monotonic clock, as it does during sleep. A sleep goes unnoticed only if the wall clock is set back by the same
// amount within the same few milliseconds.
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
				// Preemption between the two readings inflates the offset. Never lower it again, or the clock would run
				// backward.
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
		// During sleep the wall clock advances and the monotonic clock does not, so their difference changes.
		if r == nil || mono-r.mono > maxBootReadingAge || (wall-mono-r.wallOffset).Abs() > maxClockSkew {
			r = read()
		}
		return mono + r.bootOffset
	}
}
