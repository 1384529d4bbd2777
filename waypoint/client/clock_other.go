//go:build !linux

package client

// BootClock is the best Clock that this system has.
func BootClock() Clock { return monotonic() }
