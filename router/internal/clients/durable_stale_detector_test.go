package clients

import (
	"testing"
	"time"
)

func TestG04OnlyDeliveriesAroundAFreezeOrPartitionAreStale(t *testing.T) {
	var partitionedFor time.Duration
	w := staleDetector{peerTimeout: 3 * time.Second, partitionedFor: func() time.Duration { return partitionedFor }}
	now := time.Now()
	runFor := func(seconds int) {
		for range seconds {
			now = now.Add(time.Second)
			w.check(now)
		}
	}
	wantStale := func(want bool, arrived time.Time, delivery string) {
		t.Helper()
		if got := w.mayBeStale(arrived, now); got != want {
			t.Errorf("a delivery that %s: stale is %t, want %t", delivery, got, want)
		}
	}

	waiting := now
	runFor(60)
	wantStale(false, waiting, "waits at a healthy router")

	partitionedFor = time.Second
	runFor(1)
	wantStale(false, now.Add(-time.Second), "passes during an election")
	partitionedFor = 0
	runFor(60)
	wantStale(true, waiting, "has waited through a partition")

	now = now.Add(time.Minute)
	wantStale(true, now, "precedes the first check after a freeze")
	wantStale(false, time.Time{}, "goes to a browser")
	partitionedFor = time.Minute
	runFor(2)
	buffered := now
	wantStale(true, buffered, "comes from a socket buffer")
	partitionedFor = 0
	runFor(3)
	wantStale(true, buffered, "has come from a socket buffer, and waited")
	wantStale(false, now, "arrives after the recovery")
}
