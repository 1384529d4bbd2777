package node

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"
)

func TestGarbagePercent(t *testing.T) {
	const mib = 1 << 20
	for _, c := range []struct {
		used, looked uint64
		want         int
	}{
		{0, 0, 100},
		{5 * mib, 2 * mib, 80},
		{50 * mib, 2 * mib, 8},
		{60 * mib, 20 * mib, 66},
		{70 * mib, mib, 8},
		{800 * mib, mib, 92},
	} {
		if got := gcPercent(c.used, c.looked); got != c.want {
			t.Errorf("%d MiB in use, %d to be looked through: %d %%, not %d", c.used/mib, c.looked/mib, got, c.want)
		}
	}
}

// A heap of bytes has less garbage than one of pointers, also after many collections.
func TestGarbageIsLimited(t *testing.T) {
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
				t.Fatalf("with %s in use it is %d %%", what, percent())
			}
			runtime.GC()
			time.Sleep(time.Millisecond) // the finalizer has a goroutine of its own
		}
	}
	payloads := make([]byte, 100<<20)
	reaches(func(p uint64) bool { return p < 50 }, "payloads")
	runtime.KeepAlive(payloads)
	payloads = nil
	reaches(func(p uint64) bool { return p == 100 }, "little")
}
