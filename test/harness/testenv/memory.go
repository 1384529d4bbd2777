package testenv

import (
	"runtime"
	"testing"
)

// LimitMemory runs decode, and fails the test if that allocates more than maxAllocated bytes, or if the heap is more than
// maxRetained bytes larger while decode's result is kept. It logs both figures, for the manual's table of decoders.
//
// It measures the whole process, so the test must not run in parallel with others.
func LimitMemory(t testing.TB, what string, maxAllocated, maxRetained int64, decode func() any) {
	t.Helper()
	before := collectedStats()
	result := decode()
	after := collectedStats()
	runtime.KeepAlive(result)
	runtime.KeepAlive(decode) // freeing the input would hide as much of the result
	allocated := int64(after.TotalAlloc - before.TotalAlloc)
	retained := int64(after.HeapAlloc) - int64(before.HeapAlloc)
	t.Logf("%s: allocated %d KiB, retained %d KiB", what, allocated>>10, retained>>10)
	if RaceEnabled {
		maxAllocated *= raceFactor
	}
	if allocated > maxAllocated || retained > maxRetained {
		t.Errorf("%s: want at most %d KiB allocated and %d KiB retained", what, maxAllocated>>10, maxRetained>>10)
	}
}

func collectedStats() (stats runtime.MemStats) {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its contents for one collection
	runtime.ReadMemStats(&stats)
	return stats
}
