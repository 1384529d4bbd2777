package storeclient

import (
	"time"

	"golang.org/x/sys/unix"
)

// BootClock returns a Clock based on CLOCK_BOOTTIME.
func BootClock() Clock {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
		return monotonic()
	}
	start := time.Now()
	fast := func() (mono, wall time.Duration) {
		now := time.Now()
		return now.Sub(start), time.Duration(now.UnixNano())
	}
	boot := func() time.Duration {
		var ts unix.Timespec
		if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
			return 0 // sleepClock never lowers its offset, so after a reading of 0 it keeps the previous offset.
		}
		return time.Duration(ts.Nano())
	}
	return sleepClock(fast, boot)
}
