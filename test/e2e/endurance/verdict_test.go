//go:build e2e

package endurance

import (
	"slices"
	"testing"
	"time"
)

// minSamples is the fewest values of a column that a window needs for a verdict.
const minSamples = 10

// allowances say how far each column may rise: to factor times its early value, plus slack. They do not depend on the
// length of the run, so a longer run finds slower leaks.
var allowances = []struct {
	column        string
	factor, slack float64
	share         float64 // of the late samples, which must all exceed the limit for a failure
}{
	{column: "heap_mib", factor: 1, slack: 5, share: 0.75},
	{column: "rss_mib", factor: 1, slack: 30, share: 0.75},
	{column: "goroutines", factor: 1, slack: 10, share: 0.75},
	{column: "descriptors", factor: 1, slack: 10, share: 0.75},
	{column: "disk_mib", factor: 1, slack: 64, share: 0.75}, // two segments of the log
	{column: "state_mib", factor: 1, slack: 2, share: 0.75},
	{column: "metrics", factor: 1, slack: 100, share: 0.75},
	{column: "subscriptions", factor: 1, slack: 30, share: 0.75},
	// Other work on the machine changes latency a lot, and processor time much less.
	{column: "cpu_percent", factor: 1.5, slack: 2, share: 0.75},
	{column: "stored_ms", factor: 3, slack: 100, share: 0.95},
	{column: "request_ms", factor: 3, slack: 100, share: 0.95},
	{column: "visit_ms", factor: 3, slack: 200, share: 0.95},
}

// checkSurvivor compares the last quarter of the run with a quarter that follows the warm-up.
//
// Faults and a busy machine raise some samples, but a leak raises all of them. So a column has grown only if most
// of its late samples exceed the allowance over the early median.
func checkSurvivor(t *testing.T, samples []sample, length time.Duration) {
	for _, allowed := range allowances {
		early := window(samples, allowed.column, 0.3*length.Minutes(), 0.55*length.Minutes())
		late := window(samples, allowed.column, 0.75*length.Minutes(), length.Minutes())
		if min(len(early), len(late)) < minSamples {
			t.Errorf("%s has %d early and %d late samples in which the survivor led a shard, want %d of each; run for longer",
				allowed.column, len(early), len(late), minSamples)
			continue
		}
		before := quantile(early, 0.5)
		after := quantile(late, 1-allowed.share)
		limit := allowed.factor*before + allowed.slack
		t.Logf("%-13s early median %6.1f, late median %6.1f, late floor %6.1f, limit %6.1f",
			allowed.column, before, quantile(late, 0.5), after, limit)
		if after > limit {
			t.Errorf("%s has grown from %.1f to %.1f, want at most %.1f; see endurance.png and the profiles",
				allowed.column, before, after, limit)
		}
	}
}

// window returns a column's values between two minutes. It leaves out the samples in which the node led no shard,
// because they lack a leader's state.
func window(samples []sample, column string, from, until float64) []float64 {
	var values []float64
	for _, s := range samples {
		value, measured := s[column]
		inWindow := from <= s["minute"] && s["minute"] < until
		if measured && inWindow && s["shards_led"] > 0 {
			values = append(values, value)
		}
	}
	return values
}

// quantile returns the value below which the fraction q of values lies. values must not be empty.
func quantile(values []float64, q float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return sorted[int(q*float64(len(sorted)-1))]
}
