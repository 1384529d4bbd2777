package node

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// By default the Go runtime lets garbage grow to the size of the live heap, to amortize the cost of scanning that heap.
// A node's heap is mostly memtables, blocks and payloads, which hold no pointers and cost nothing to scan. So the node
// sizes its garbage by the scannable heap instead: collections become frequent and cheap, and the process stays small.
const (
	minGarbage            = 4 << 20 // every collection has a fixed cost
	garbagePerScannedByte = 2
	smallHeap             = 64 << 20 // live bytes beyond this allow as much garbage, to spare a busy node's CPU
	minGCPercent          = 5
	maxGCPercent          = 100 // the runtime's default
)

// gcPercent returns the GOGC value for a heap of live bytes, of which scannable bytes can hold pointers.
func gcPercent(live, scannable uint64) int {
	garbage := max(minGarbage, garbagePerScannedByte*scannable, live-min(live, smallHeap))
	return int(min(max(100*garbage/max(live, 1), minGCPercent), maxGCPercent))
}

// TuneGC adjusts GOGC after every collection for the life of the process, unless the environment sets GOGC.
func TuneGC() {
	if os.Getenv("GOGC") != "" {
		return
	}
	c := &gcTuner{percent: maxGCPercent, samples: []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/heap:bytes"}}}
	runtime.SetFinalizer(c, (*gcTuner).afterGC)
}

// gcTuner runs after each garbage collection. Nothing refers to it, so each collection runs its finalizer, which sets
// the finalizer again.
type gcTuner struct {
	percent int
	samples []metrics.Sample
}

func (c *gcTuner) afterGC() {
	metrics.Read(c.samples)
	if p := gcPercent(c.samples[0].Value.Uint64(), c.samples[1].Value.Uint64()); p != c.percent {
		c.percent = p
		debug.SetGCPercent(p)
	}
	runtime.SetFinalizer(c, (*gcTuner).afterGC)
}
