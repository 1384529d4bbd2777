//go:build e2e

package system

import (
	"slices"
	"testing"
)

// minSamples is the fewest values of a column that a window needs for a verdict.
const minSamples = 10

// maxIdleConnections is how many established connections an idle member of three may have. In each direction, it has up to nine
// with each of its two peers' Raft ports: one for status reports, and two pooled connections for each of the four groups. A pool is
// filled only if the dialing member has led the group or campaigned. The remaining 14 are for routers, the edge and the admin API.
const maxIdleConnections = 2*2*9 + 14

// allowances say how far each column may rise: to factor times its early value, plus slack. They do not depend on the
// length of the run, so a longer run finds slower leaks.
var allowances = []struct {
	column        string
	factor, slack float64
}{
	{column: "heap_mib", factor: 1, slack: 5},
	{column: "rss_mib", factor: 1, slack: 30},
	{column: "goroutines", factor: 1, slack: 25}, // pauses differ by up to 18, with the connections that peers keep
	{column: "connections", factor: 0, slack: maxIdleConnections},
	{column: "tables", factor: 1, slack: 30}, // flushes add tables until a compaction merges them
	{column: "other_descriptors", factor: 1, slack: 10},
	{column: "state_mib", factor: 1, slack: 2},
	{column: "metrics", factor: 1, slack: 100},
	{column: "subscriptions", factor: 1, slack: 0},
	{column: "cpu_percent", factor: 1.5, slack: 2}, // other work on the machine changes it a little
}

// checkSurvivor compares the last quarter of the idle samples with a quarter that follows the warm-up.
//
// The remains of a run and a busy machine raise some samples, but a leak raises all of them. So a column has grown only if
// three quarters of its late samples exceed the allowance over the early median.
func checkSurvivor(t *testing.T, samples []sample) {
	for _, allowed := range allowances {
		early := window(samples, allowed.column, 30, 55)
		late := window(samples, allowed.column, 75, 100)
		if min(len(early), len(late)) < minSamples {
			t.Errorf("%s has %d early and %d late samples in which the survivor led a shard, want %d of each; run for longer",
				allowed.column, len(early), len(late), minSamples)
			continue
		}
		before := quantile(early, 0.5)
		after := quantile(late, 0.25)
		limit := allowed.factor*before + allowed.slack
		t.Logf("%-17s early median %6.1f, late median %6.1f, late floor %6.1f, limit %6.1f",
			allowed.column, before, quantile(late, 0.5), after, limit)
		if after > limit {
			t.Errorf("%s has grown from %.1f to %.1f, want at most %.1f; see endurance.png and the profiles",
				allowed.column, before, after, limit)
		}
	}
}

// window returns a column's values between two percentages of the samples. It leaves out those in which the node led no
// shard, because they lack a leader's state.
func window(samples []sample, column string, from, until int) []float64 {
	var values []float64
	for _, s := range samples[len(samples)*from/100 : len(samples)*until/100] {
		if value, measured := s[column]; measured && s["shards_led"] > 0 {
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
