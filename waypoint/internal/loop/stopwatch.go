package loop

import (
	"sync/atomic"
	"time"
)

// Stopwatch times a step of a leader's work, so that another goroutine can see that the step is stuck. The zero value
// is stopped.
type Stopwatch struct {
	started atomic.Int64 // nanoseconds since stopwatchEpoch; 0 if stopped
}

var stopwatchEpoch = time.Now()

// Start starts timing from zero. It sets the lowest bit of the start time, so that the stored value is never 0, which would mean
// stopped.
func (s *Stopwatch) Start() { s.started.Store(int64(time.Since(stopwatchEpoch)) | 1) }

// Stop stops timing, so that Elapsed returns 0.
func (s *Stopwatch) Stop() { s.started.Store(0) }

// Elapsed returns the duration of the current step, or 0 if there is none.
func (s *Stopwatch) Elapsed() time.Duration {
	started := s.started.Load()
	if started == 0 {
		return 0
	}
	return max(time.Since(stopwatchEpoch)-time.Duration(started), 0)
}
