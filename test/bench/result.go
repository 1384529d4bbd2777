package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// result is the measurement of one case.
type result struct {
	ops  int
	took time.Duration   // total time
	each []time.Duration // latencies, if recorded
	cost cost            // total disk cost, if recorded
}

// rate returns operations per second.
func (r result) rate() float64 { return float64(r.ops) / r.took.Seconds() }

// mean returns the mean latency, or 0 if none was recorded.
func (r result) mean() time.Duration {
	var sum time.Duration
	for _, d := range r.each {
		sum += d
	}
	return sum / time.Duration(max(1, len(r.each)))
}

func (r result) p99() time.Duration { return percentile(r.each, 99) }

// percentile returns the p-th percentile of the durations, or 0 if there are none.
func percentile(all []time.Duration, p int) time.Duration {
	if len(all) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(all))
	return sorted[(len(sorted)*p+99)/100-1]
}

// cost is the disk work of all nodes together.
type cost struct {
	fsyncs float64
	bytes  float64 // committed to logs and states, before write amplification
}

// perOp returns the cost of one operation.
func (r result) perOp() cost {
	n := float64(max(1, r.ops))
	return cost{fsyncs: r.cost.fsyncs / n, bytes: r.cost.bytes / n}
}

// spent returns the nodes' cost since they started.
func spent(nodes []*cluster.Node) (cost, error) {
	var c cost
	for _, n := range nodes {
		for name, sum := range map[string]*float64{"posthouse_storage_fsync_seconds_count": &c.fsyncs, "posthouse_storage_committed_bytes_total": &c.bytes} {
			v, ok := n.Metric(name)
			if !ok {
				return c, fmt.Errorf("node %s has no metric %s", n.Name, name)
			}
			*sum += v
		}
	}
	return c, nil
}

// costing adds the nodes' cost during run to its result.
func (e *environment) costing(run func() (result, error)) (result, error) {
	before, err := spent(e.nodes)
	if err != nil {
		return result{}, err
	}
	r, err := run()
	if err != nil {
		return r, err
	}
	after, err := spent(e.nodes)
	r.cost = cost{fsyncs: after.fsyncs - before.fsyncs, bytes: after.bytes - before.bytes}
	return r, err
}
