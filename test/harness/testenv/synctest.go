package testenv

import (
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
)

// Synctest runs f in a bubble with a fake clock. Use it instead of synctest.Test.
//
// With the race detector, it limits the process to one CPU while any bubble runs. The Go 1.26 runtime uses one detector
// context for all timers of a bubble (see timer.unlockAndRun), so the process can crash when two goroutines receive
// from expired timers in parallel. The detector compares the order of synchronization events, so it still finds races.
func Synctest(t *testing.T, f func(*testing.T)) {
	t.Helper()
	if RaceEnabled {
		defer useOneCPU()()
	}
	synctest.Test(t, f)
}

var oneCPU struct {
	sync.Mutex
	users    int
	previous int // GOMAXPROCS before the first user
}

// useOneCPU sets GOMAXPROCS to 1 until every caller has called its restore function.
func useOneCPU() (restore func()) {
	oneCPU.Lock()
	defer oneCPU.Unlock()
	if oneCPU.users++; oneCPU.users == 1 {
		oneCPU.previous = runtime.GOMAXPROCS(1)
	}
	return func() {
		oneCPU.Lock()
		defer oneCPU.Unlock()
		if oneCPU.users--; oneCPU.users == 0 {
			runtime.GOMAXPROCS(oneCPU.previous)
		}
	}
}
