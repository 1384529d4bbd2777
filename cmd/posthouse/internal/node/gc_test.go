package node

import (
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/memory"
)

func TestGCPercent(t *testing.T) {
	for _, c := range []struct {
		name               string
		memory, live, rate int64 // MiB, and MiB per second
		garbage            int64 // MiB
	}{
		{"idle", 1024, 8, 0, 8},
		{"light load", 1024, 10, 20, 20},
		{"busy", 1024, 10, 500, 32},
		{"busy with the least memory", 192, 10, 500, 14},
		{"busy with much memory", 64 << 10, 16, 500, 32},
		{"busy with a tiny heap", 1024, 4, 500, 32},
		{"busy with a large heap", 1024, 300, 500, 300},
		{"idle with a large heap", 1024, 300, 0, 75},
	} {
		percent := gcPercent(c.live<<20, c.rate<<20, memory.Garbage(c.memory<<20))
		if got := c.live * int64(percent) / 100; got != c.garbage {
			t.Errorf("%s: GOGC %d allows %d MiB of garbage, want %d", c.name, percent, got, c.garbage)
		}
	}
}

var garbageSink []byte

// The heap goal rises to the headroom while the process allocates, and falls when it stops.
func TestHeapGoalFollowsTheAllocationRate(t *testing.T) {
	before := debug.SetGCPercent(100)
	defer debug.SetGCPercent(before)
	t.Setenv("GOGC", "")
	TuneGC(4 << 30)
	reaches := func(what string, step func(), ok func(garbage int64) bool) {
		t.Helper()
		s := []metrics.Sample{{Name: "/gc/gogc:percent"}, {Name: "/gc/heap/goal:bytes"}, {Name: "/gc/heap/live:bytes"}}
		for deadline := time.Now().Add(30 * time.Second); ; {
			step()
			runtime.GC()
			time.Sleep(time.Millisecond) // the finalizer runs in another goroutine
			metrics.Read(s)
			percent, garbage := int64(s[0].Value.Uint64()), int64(s[1].Value.Uint64()-s[2].Value.Uint64())
			if ok(garbage) {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("%s: GOGC stays at %d, which allows %d MiB of garbage", what, percent, garbage>>20)
			}
		}
	}
	allocate := func() {
		for range 256 {
			garbageSink = make([]byte, 64<<10)
		}
	}
	reaches("busy", allocate, func(garbage int64) bool { return garbage > 27<<20 && garbage <= 33<<20 })
	reaches("idle", func() {}, func(garbage int64) bool { return garbage <= 2*minGarbage })
}
