package node

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/posthouse/posthouse/router/common/memory"
)

// By default the Go runtime collects whenever the garbage is as large as the live heap. A busy node has a small live heap and
// allocates quickly, so the garbage collector would run dozens of times per second. The node instead sets GOGC to allow as much
// garbage as it allocates in one gcInterval, up to a maximum called the headroom. memory.Garbage derives the headroom from the
// memory bound (the setting "memory"). A busy node therefore collects less often, and an idle node stays small.
//
// For example, take a live heap of 16 MiB and a headroom of 32 MiB. A node that allocates 100 MiB per second may accumulate 32
// MiB of garbage (GOGC=200), and an idle node only minGarbage, which is 8 MiB (GOGC=50).
//
// The soft memory limit (LimitMemory) overrides GOGC, so the collector runs more often as the node nears its memory bound.
const (
	gcInterval = time.Second
	minGarbage = 8 << 20 // in bytes; a minimum, because every collection has a fixed cost

	// minGCPercent is the lowest GOGC. Without it, a quiet node with a large heap (many idle connections, say) would scan the
	// whole heap after every minGarbage bytes.
	minGCPercent = 25

	// The runtime never collects while the heap is below runtimeMinHeap * GOGC/100. A tiny live heap would yield a huge GOGC and
	// raise that threshold, so gcPercent rounds the live heap up to runtimeMinHeap.
	runtimeMinHeap = 4 << 20
)

// gcPercent returns the GOGC value for a live heap size in bytes and an allocation rate in bytes per second. A live heap larger
// than the headroom is expensive to scan, so its garbage may grow as large as the heap itself, as with the default GOGC.
func gcPercent(live, rate, headroom int64) int {
	live = max(live, runtimeMinHeap)
	garbage := max(min(int64(float64(rate)*gcInterval.Seconds()), max(headroom, live)), minGarbage)
	return int(max(100*garbage/live, minGCPercent))
}

// TuneGC adjusts GOGC after every collection to suit a memory bound of total bytes, unless the environment sets GOGC.
func TuneGC(total int64) {
	if os.Getenv("GOGC") != "" {
		return
	}
	runtime.SetFinalizer(&gcTuner{headroom: memory.Garbage(total), last: time.Now()}, (*gcTuner).afterGC)
}

// gcTuner adjusts GOGC after each garbage collection. Nothing refers to the gcTuner, so the next collection runs its finalizer,
// afterGC. afterGC then sets the finalizer again, for the collection after that.
type gcTuner struct {
	headroom  int64
	percent   int       // the current GOGC, or 0 before the first collection
	last      time.Time // the time of the previous collection
	allocated uint64    // the total bytes allocated up to the previous collection
}

func (c *gcTuner) afterGC() {
	samples := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"},
	}
	metrics.Read(samples)
	now, allocated := time.Now(), samples[0].Value.Uint64()
	rate := float64(allocated-c.allocated) / max(now.Sub(c.last), time.Millisecond).Seconds()
	c.last = now
	c.allocated = allocated
	var live uint64 // includes stacks and globals, because GOGC applies to the heap plus the roots
	for _, s := range samples[1:] {
		live += s.Value.Uint64()
	}
	if p := gcPercent(int64(live), int64(rate), c.headroom); p != c.percent {
		c.percent = p
		debug.SetGCPercent(p)
	}
	runtime.SetFinalizer(c, (*gcTuner).afterGC)
}
