//go:build !linux

package storeclient

// BootClock returns the monotonic clock, which is the best available on this system.
func BootClock() Clock { return monotonic() }
