package system

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Alerts rely on the nodes' counters of dropped messages, which are kept apart from the counters of each subscription. A node
// loses its counters when it restarts, so this file compares the two only over periods without faults and elections.

const (
	storedDropsMetric = "posthouse_leader_dropped_total"
	directDropsMetric = "posthouse_router_dropped_total"
)

// dropSeries is one cause of one of the two metrics.
type dropSeries struct{ metric, cause string }

// dropSample holds the metrics of drops, summed over the nodes of the hub.
type dropSample struct {
	period
	counts map[dropSeries]uint64
}

// sampleDrops records the metrics from time to time, until the faults end.
func (a actor) sampleDrops() {
	for sleep(a.calm, 10*time.Second) {
		sample := dropSample{period{began: a.history.now()}, map[dropSeries]uint64{}}
		if a.scrapeDrops(sample.counts) == nil {
			sample.ended = a.history.now()
			a.history.record(func() { a.history.dropSamples = append(a.history.dropSamples, sample) })
		}
	}
}

func (a actor) scrapeDrops(counts map[dropSeries]uint64) error {
	ctx, cancel := context.WithTimeout(a.ctx, minPatience)
	defer cancel()
	for _, node := range slices.Concat(a.system.Members(), []string{Router, Edge}) {
		text, err := a.system.Metrics(ctx, node)
		if err != nil {
			return err
		}
		for line := range strings.Lines(text) {
			metric, rest, _ := strings.Cut(line, `{cause="`)
			if metric != storedDropsMetric && metric != directDropsMetric {
				continue
			}
			cause, _, _ := strings.Cut(rest, `"`)
			fields := strings.Fields(rest)
			value, _ := strconv.ParseFloat(fields[len(fields)-1], 64)
			counts[dropSeries{metric, cause}] += uint64(value)
		}
	}
	return nil
}

// G6: the metrics count at least the drops that statuses and gaps have shown.
func (c checker) metricsCountTheDrops() {
	for samples := c.dropSamples; len(samples) > 0; {
		first, last := samples[0], samples[0]
		for samples = samples[1:]; len(samples) > 0; samples = samples[1:] {
			if within := (period{first.began, samples[0].ended}); c.isDisturbed(within) || c.mayHaveElected(within) {
				break
			}
			last = samples[0]
		}
		// A router counts a drop at once, and a leader when it has applied the drop.
		within := period{first.ended, last.began - transitTime}
		for series, shown := range c.dropsShown(within) {
			if counted := last.counts[series] - first.counts[series]; counted < shown {
				c.violation(fmt.Sprintf("G6: %s counts %d drops for %s within %v, but there were at least %d",
					series.metric, counted, series.cause, within, shown))
			}
		}
	}
}

// dropsShown returns how many messages are known to have been dropped within a period.
func (f *facts) dropsShown(within period) map[dropSeries]uint64 {
	shown := map[dropSeries]uint64{}
	add := func(between period, before, after admin.Subscription) {
		// The leader counts the messages that a closed backlog skips only when the backlog opens again.
		isSkipping := before.Overflowing != nil || after.Overflowing != nil
		if isSkipping || !within.contains(between.began) || !within.contains(between.ended) {
			return
		}
		for cause, count := range after.Causes {
			shown[dropSeries{storedDropsMetric, cause}] += count - before.Causes[cause]
		}
	}
	for _, b := range f.plan.backlogs {
		for _, i := range f.intervals(b) {
			add(i.period(), i.before.Subscription, i.after.Subscription)
		}
	}
	for _, p := range f.probes {
		before := &probeStep{observed: period{p.created, p.created}}
		for _, step := range p.steps {
			if step.isUnobserved {
				continue
			}
			add(period{before.observed.began, step.observed.ended}, before.status, step.status)
			before = step
		}
	}
	for _, link := range f.telemetry {
		for _, r := range link.readings {
			if r.gap != nil && within.contains(link.attach.began) && within.contains(r.at) {
				for cause, count := range r.gap.causes {
					shown[dropSeries{directDropsMetric, cause}] += count
				}
			}
		}
	}
	return shown
}
