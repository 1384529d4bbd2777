package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"sync"
	"time"
)

// syncDelay is added to each sync on a slow disk.
const syncDelay = 3 * time.Millisecond

// slowDiskCommand runs the command that follows it with slow syncs. With -D the server keeps the pid, so signals and
// accounting reach the server instead of strace, which exits with it.
//
// strace stops a new thread at every system call until the thread makes one that is traced. Each thread of a Go program
// calls sigaltstack when it starts, so tracing that call spares the threads that have not synced yet.
var slowDiskCommand = []string{
	"strace", "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fsync,fdatasync,sigaltstack",
	"-e", fmt.Sprint("inject=fsync,fdatasync:delay_exit=", syncDelay.Microseconds()),
}

func findStrace() error {
	if _, err := exec.LookPath("strace"); err != nil {
		return errors.New("the slow-disk rows need strace: run `apt-get install strace`, or select other rows with -run")
	}
	return nil
}

// slowDisk publishes on several connections, each of which waits for every outcome.
func slowDisk(connections int) func(*load, time.Duration) (sample, error) {
	return func(l *load, length time.Duration) (s sample, err error) {
		if err := l.createTopic(1); err != nil {
			return s, err
		}
		publishers := make([]publishFunc, connections)
		for i := range publishers {
			if publishers[i], err = waitingPublisher(l.ctx, l.publisher); err != nil {
				return s, err
			}
		}
		s, err = l.measure(func() (int, error) { return l.publishConcurrently(publishers, length) })
		if err != nil {
			return s, err
		}
		if s.P50 < 1e3*syncDelay.Seconds() {
			return s, fmt.Errorf("the p50 latency is %.2f ms, so publishes did not wait for a sync of %v", s.P50, syncDelay)
		}
		return s, l.verifyAll(1, 0)
	}
}

// publishConcurrently runs the publishers until the time has passed, and returns the number of accepted messages.
func (l *load) publishConcurrently(publishers []publishFunc, length time.Duration) (int, error) {
	latencies := make([][]time.Duration, len(publishers))
	start := time.Now()
	var wg sync.WaitGroup
	for i, publish := range publishers {
		wg.Go(func() {
			// The publishers send different bodies, because a batch of equal ones would compress too well.
			for n := i; time.Since(start) < length; n += len(publishers) {
				sent := time.Now()
				if err := publish(l.bodies[n%len(l.bodies)]); err != nil {
					l.fail(fmt.Errorf("publisher %d: %w", i, err))
					return
				}
				latencies[i] = append(latencies[i], time.Since(sent))
			}
		})
	}
	wg.Wait()
	l.latencies = slices.Concat(latencies...)
	l.published += len(l.latencies)
	return len(l.latencies), context.Cause(l.ctx)
}
