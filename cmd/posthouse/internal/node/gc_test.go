package node

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"
)

func TestGCPercent(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		live, scannable uint64
		want            int
	}{
		{0, 0, 100},
		{5 * mib, 2 * mib, 80},
		{50 * mib, 2 * mib, 8},
		{60 * mib, 20 * mib, 66},
		{70 * mib, mib, 8},
		{800 * mib, mib, 92},
	} {
		if got := gcPercent(c.live, c.scannable); got != c.want {
			t.Errorf("%d MiB live, %d MiB scannable: got %d%%, want %d%%", c.live/mib, c.scannable/mib, got, c.want)
		}
	}
}

// GOGC falls while the heap is mostly payloads, and recovers when they are freed.
func TestTuneGC(t *testing.T) {
	before := debug.SetGCPercent(100)
	defer debug.SetGCPercent(before)
	percent := func() uint64 {
		s := []metrics.Sample{{Name: "/gc/gogc:percent"}}
		metrics.Read(s)
		return s[0].Value.Uint64()
	}
	t.Setenv("GOGC", "")
	TuneGC()
	reaches := func(ok func(uint64) bool, what string) {
		t.Helper()
		deadline := time.Now().Add(30 * time.Second)
		for !ok(percent()) {
			if time.Now().After(deadline) {
				t.Fatalf("with %s in use, GOGC stays at %d", what, percent())
			}
			runtime.GC()
			time.Sleep(time.Millisecond) // the finalizer runs in another goroutine
		}
	}
	payloads := make([]byte, 100<<20)
	reaches(func(p uint64) bool { return p < 50 }, "payloads")
	runtime.KeepAlive(payloads)
	payloads = nil
	reaches(func(p uint64) bool { return p == 100 }, "little")
}
