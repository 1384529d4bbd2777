package bench

import (
	"fmt"
	"slices"
	"time"
)

// Result is the measurement of one workload.
type Result struct {
	Workload   Workload `json:"workload"`
	Size       int      `json:"size"` // size of a body, in bytes
	Pairs      int      `json:"pairs"`
	Window     int      `json:"window"` // lower than Config.Window if the bodies are large, or a policy caps the backlog
	Sent       int      `json:"sent"`
	Missing    int      `json:"missing"` // not delivered within Config.Timeout, or before an error ended the run
	Duplicates int      `json:"duplicates"`
	Seconds    float64  `json:"seconds"`           // from the start until the last delivery or confirmation
	Rate       float64  `json:"messagesPerSecond"` // counts only distinct deliveries
	Delivered  Latency  `json:"delivered"`         // from sending until the consumer has the message
	Confirmed  Latency  `json:"confirmed"`         // from sending until the message is accepted, or the reply arrives
}

// Latency holds percentiles over all messages. If Config.Rate is set, a latency counts from the time at which the message was
// scheduled, even if it was sent later.
type Latency struct {
	P50 time.Duration `json:"p50Nanoseconds"`
	P90 time.Duration `json:"p90Nanoseconds"`
	P99 time.Duration `json:"p99Nanoseconds"`
	Max time.Duration `json:"maxNanoseconds"`
}

// Check returns an error unless each message was delivered exactly once.
func (r *Result) Check() error {
	if r.Missing == 0 && r.Duplicates == 0 {
		return nil
	}
	return fmt.Errorf("%s: of %d messages, %d missing and %d duplicated; see the nodes' logs for a failover or for dropped messages",
		r.Workload, r.Sent, r.Missing, r.Duplicates)
}

// summarize adds up ledgers that are no longer in use.
func summarize(cfg Config, start time.Time, ledgers []*Ledger) *Result {
	r := &Result{Workload: cfg.Workload, Size: len(cfg.Bodies[0]), Pairs: cfg.Pairs, Window: cfg.Window}
	var delivered, confirmed []time.Duration
	for _, l := range ledgers {
		r.Sent += l.sent
		r.Missing += len(l.pending)
		r.Duplicates += l.duplicated + l.neverSent
		r.Seconds = max(r.Seconds, l.last.Sub(start).Seconds())
		delivered = append(delivered, l.delivered...)
		confirmed = append(confirmed, l.confirmed...)
	}
	if cfg.Rate > 0 {
		// At a fixed rate, n messages span only n-1 intervals, because the first is sent at once. Count at least n intervals, so
		// that the measured rate does not exceed Config.Rate.
		r.Seconds = max(r.Seconds, float64(r.Sent)/float64(cfg.Rate))
	}
	if r.Seconds > 0 {
		r.Rate = float64(len(delivered)) / r.Seconds
	}
	r.Delivered = latencyOf(delivered)
	r.Confirmed = latencyOf(confirmed)
	return r
}

func latencyOf(all []time.Duration) Latency {
	slices.Sort(all)
	return Latency{P50: sortedPercentile(all, 50), P90: sortedPercentile(all, 90), P99: sortedPercentile(all, 99), Max: sortedPercentile(all, 100)}
}

// Percentile returns the p-th percentile of the durations, or 0 if there are none.
func Percentile(all []time.Duration, p int) time.Duration {
	return sortedPercentile(slices.Sorted(slices.Values(all)), p)
}

func sortedPercentile(sorted []time.Duration, p int) time.Duration {
	if len(sorted) == 0 {
		return 0
	}
	return sorted[(len(sorted)*p+99)/100-1]
}

// Short rounds a duration to about three significant digits.
func Short(d time.Duration) time.Duration {
	switch {
	case d > 100*time.Millisecond:
		return d.Round(time.Millisecond)
	case d > time.Millisecond:
		return d.Round(10 * time.Microsecond)
	}
	return d.Round(100 * time.Nanosecond)
}
