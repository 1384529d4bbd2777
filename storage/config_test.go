package storage

import (
	"testing"
	"time"
)

// Publishers can write more than a low FullSpace in a second, whether the volume or the operator has made it low.
func TestLowFullSpaceIsPolledOften(t *testing.T) {
	for name, c := range map[string]Config{
		"small volume": Config{}.fitVolume(512 << 20),
		"low setting":  Config{FullSpace: 32 << 20}.fitVolume(1 << 40),
	} {
		if got := c.withDefaults().SpaceInterval; got != 100*time.Millisecond {
			t.Errorf("%s: free space is polled every %v", name, got)
		}
	}
}
