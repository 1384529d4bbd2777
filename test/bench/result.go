package main

import (
	"slices"
	"time"
)

// result is the measurement of one publisher.
type result struct {
	messages int
	took     time.Duration
	bytes    float64 // that all nodes committed to logs and states, if measured
}

// rate returns messages per second.
func (r result) rate() float64 { return float64(r.messages) / r.took.Seconds() }

func (r result) bytesPerMessage() float64 { return r.bytes / float64(max(1, r.messages)) }

// alternations is how often a measurement alternates with its baseline, which cancels out the machine's noise.
const alternations = 5

func median(all []float64) float64 {
	sorted := slices.Sorted(slices.Values(all))
	return sorted[len(sorted)/2]
}

// percentile returns the p-th percentile of the durations, or 0 if there are none.
func percentile(all []time.Duration, p int) time.Duration {
	if len(all) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(all))
	return sorted[(len(sorted)*p+99)/100-1]
}

// short rounds a duration to about three digits.
func short(d time.Duration) time.Duration {
	switch {
	case d > 100*time.Millisecond:
		return d.Round(time.Millisecond)
	case d > time.Millisecond:
		return d.Round(10 * time.Microsecond)
	}
	return d.Round(100 * time.Nanosecond)
}
