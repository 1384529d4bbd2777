package waypoint

import "testing"

func TestG19UnboundedBacklogsStopLargestFirst(t *testing.T) {
	const warn = 3200
	for free, want := range map[int64]uint64{
		2 * warn: 0, 2*warn - 1: 2399, 5000: 1000, erasingPoint(warn): 100, 0: 100,
	} {
		if got := unboundedStop(free, warn); got != want {
			t.Errorf("with %d bytes free, backlogs stop at %d bytes, want %d", free, got, want)
		}
	}
}
