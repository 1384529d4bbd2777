package testenv

import (
	"fmt"
	"runtime/metrics"
	"syscall"
	"testing"
	"time"
)

// What a test may cost: a fixed amount for its set-up, and an amount for each byte of input. A fuzz target decodes and
// encodes its input several times, and one byte can decode into a hundred.
const (
	baseAllocation    = 16 << 20
	allocationPerByte = 2 << 10
	baseCPU           = 2 * time.Second
	cpuPerByte        = 20 * time.Microsecond
	// raceFactor allows for the race detector, which slows code down and empties pools at random.
	raceFactor = 10
	// runawayFactor is the multiple of its limits at which a test is no longer expected to end.
	runawayFactor = 8
)

// LimitCost fails the test if the rest of it uses processor time or allocates memory out of proportion to an input of
// size bytes. It panics if the test is far beyond a limit and still running. Every fuzz target calls it first.
//
// It does not measure elapsed time, so a loaded machine does not affect it. It measures the whole process, so the test
// must not run in parallel with others.
func LimitCost(t testing.TB, size int) {
	start := processCost()
	check := func(factor int) error {
		if RaceEnabled {
			factor *= raceFactor
		}
		now := processCost()
		maxAllocated := uint64(factor) * (baseAllocation + allocationPerByte*uint64(size))
		if allocated := now.allocated - start.allocated; allocated > maxAllocated {
			return fmt.Errorf("an input of %d bytes allocated %d bytes, more than %d", size, allocated, maxAllocated)
		}
		maxCPU := time.Duration(factor) * (baseCPU + cpuPerByte*time.Duration(size))
		if cpu := now.cpu - start.cpu; cpu > maxCPU {
			return fmt.Errorf("an input of %d bytes took %v of processor time, more than %v", size, cpu, maxCPU)
		}
		return nil
	}
	ended := make(chan struct{})
	go func() {
		for {
			select {
			case <-ended:
				return
			case <-time.After(100 * time.Millisecond):
			}
			if err := check(runawayFactor); err != nil {
				panic(fmt.Sprintf("%s: %v", t.Name(), err))
			}
		}
	}()
	t.Cleanup(func() {
		ended <- struct{}{}
		if err := check(1); err != nil {
			t.Error(err)
		}
	})
}

type cost struct {
	allocated uint64        // bytes
	cpu       time.Duration // in user mode; time in the kernel depends on the machine's load
}

// processCost returns what the process has used since it started.
func processCost() cost {
	sample := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(sample)
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		panic(err)
	}
	return cost{allocated: sample[0].Value.Uint64(), cpu: time.Duration(usage.Utime.Nano())}
}
