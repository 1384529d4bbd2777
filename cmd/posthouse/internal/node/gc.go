package node

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/posthouse/posthouse/router/common/memory"
)

// By default the Go runtime collects whenever the garbage is as large as the live heap. A busy node has a small live
// heap and allocates quickly, so it would collect dozens of times per second. The node instead allows as much garbage
// as it allocates in gcInterval, up to the headroom that its memory bound provides (memory.Garbage). A busy node therefore
// collects rarely, and an idle node stays small. The soft limit (LimitMemory) overrides both, so the collector runs
// more often as the node nears its bound.
const (
	gcInterval = time.Second
	minGarbage = 8 << 20 // every collection has a fixed cost

	// minGCPercent keeps a quiet node with a large heap, such as one with many connections, from scanning it often.
	minGCPercent = 25

	// The runtime never collects below this heap size times GOGC/100, so a smaller live heap counts as this large.
	runtimeMinHeap = 4 << 20
)

// gcPercent returns the GOGC value for a heap of live bytes, in a process that allocates rate bytes per second. A heap
// that is larger than the headroom takes longer to scan, so it may still double, as it does by default.
func gcPercent(live, rate, headroom int64) int {
	live = max(live, runtimeMinHeap)
	garbage := max(min(int64(float64(rate)*gcInterval.Seconds()), max(headroom, live)), minGarbage)
	return int(max(100*garbage/live, minGCPercent))
}

// TuneGC adjusts GOGC after every collection for the life of the process, unless the environment sets GOGC. total is
// the node's memory bound.
func TuneGC(total int64) {
	if os.Getenv("GOGC") != "" {
		return
	}
	runtime.SetFinalizer(&gcTuner{headroom: memory.Garbage(total), last: time.Now()}, (*gcTuner).afterGC)
}

// gcTuner runs after each garbage collection. Nothing refers to it, so each collection runs its finalizer, which sets
// the finalizer again.
type gcTuner struct {
	headroom  int64
	percent   int       // the current GOGC, or 0 before the first collection
	last      time.Time // of the previous collection
	allocated uint64    // bytes allocated until then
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
	var live uint64 // GOGC is a percentage of the heap and the roots
	for _, s := range samples[1:] {
		live += s.Value.Uint64()
	}
	if p := gcPercent(int64(live), int64(rate), c.headroom); p != c.percent {
		c.percent = p
		debug.SetGCPercent(p)
	}
	runtime.SetFinalizer(c, (*gcTuner).afterGC)
}
