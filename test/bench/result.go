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
