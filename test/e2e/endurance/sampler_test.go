//go:build e2e

package endurance

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	sampleInterval = 3 * time.Second // does not divide faultInterval, so that samples fall in every phase of a fault
	profiles       = 10              // of each kind, in one run
	mib            = 1 << 20
)

// columns are those of each node's CSV file. Only the survivor's file has latencies.
var columns = []string{
	"minute", "heap_mib", "rss_mib", "goroutines", "descriptors", "disk_mib", "state_mib", "metrics",
	"subscriptions", "shards_led", "cpu_percent", "stored_ms", "stored_max_ms", "request_ms", "visit_ms",
}

// sample has the values of one node at one time, by column.
type sample map[string]float64

// sampler writes the samples of each node to NODE.csv, and saves the survivor's profiles.
type sampler struct {
	t       *testing.T
	start   time.Time
	group   *group
	samples []sample // of the survivor
}

func startSampler(t *testing.T, c *cluster.Cluster, load *workload, dir string) *sampler {
	s := &sampler{t: t, start: time.Now(), group: newGroup(t.Context())}
	for _, node := range c.Nodes {
		file := create(t, dir, node.Name+".csv")
		s.writeRow(file, columns)
		var previous sample
		s.group.repeat(sampleInterval, func(int) {
			values, err := measure(node)
			if err != nil {
				load.events.Printf("no sample of %s: %v", node.Name, err)
				return
			}
			values["minute"] = time.Since(s.start).Minutes()
			values.addCPUSince(previous)
			previous = values
			if node == survivor(c) {
				values.addLatencies(load)
				s.samples = append(s.samples, values)
			}
			s.writeRow(file, values.row())
		})
	}
	s.group.repeat(*duration/profiles, func(n int) {
		if err := saveProfiles(survivor(c), dir, n); err != nil {
			load.events.Printf("no profile: %v", err)
		}
	})
	return s
}

// stop returns the survivor's samples.
func (s *sampler) stop() []sample {
	s.group.stop()
	return s.samples
}

func (s *sampler) writeRow(file io.Writer, row []string) {
	if _, err := fmt.Fprintln(file, strings.Join(row, ",")); err != nil {
		s.t.Error(err)
	}
}

func measure(node *cluster.Node) (sample, error) {
	metrics, series, err := scrape(node)
	if err != nil {
		return nil, err
	}
	// The collector derives its next goal from the live heap. Forcing a collection instead would disturb the node.
	liveHeap := metrics["go_memstats_next_gc_bytes"] / (1 + metrics["go_gc_gogc_percent"]/100)
	return sample{
		"heap_mib":      liveHeap / mib,
		"rss_mib":       metrics["process_resident_memory_bytes"] / mib,
		"goroutines":    metrics["go_goroutines"],
		"descriptors":   metrics["process_open_fds"],
		"disk_mib":      float64(node.DiskUsage()) / mib,
		"state_mib":     float64(node.DiskUsage("state")) / mib,
		"metrics":       float64(series),
		"subscriptions": metrics["posthouse_meta_subscriptions"],
		"shards_led":    metrics["posthouse_leader_leading"],
		"cpu_s":         metrics["process_cpu_seconds_total"],
	}, nil
}

// scrape returns the sum of each metric over its labels, and the number of series.
func scrape(node *cluster.Node) (sums map[string]float64, series int, err error) {
	var text string
	if err := node.Get(admin.PathMetrics, &text); err != nil {
		return nil, 0, err
	}
	sums = map[string]float64{}
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, "#") {
			continue
		}
		fields := strings.Fields(line)
		value, err := strconv.ParseFloat(fields[len(fields)-1], 64)
		if err != nil {
			return nil, 0, err
		}
		name, _, _ := strings.Cut(fields[0], "{")
		sums[name] += value
		series++
	}
	return sums, series, nil
}

func (s sample) addCPUSince(previous sample) {
	used := s["cpu_s"] - previous["cpu_s"]
	elapsed := 60 * (s["minute"] - previous["minute"])
	sameProcess := previous != nil && used >= 0
	if sameProcess && elapsed > 1 {
		s["cpu_percent"] = 100 * used / elapsed
	}
}

func (s sample) addLatencies(load *workload) {
	add := func(column string, millis []float64, q float64) {
		if len(millis) > 0 {
			s[column] = quantile(millis, q)
		}
	}
	stored := load.stored.take()
	add("stored_ms", stored, 0.5)
	add("stored_max_ms", stored, 1)
	add("request_ms", load.request.take(), 0.5)
	add("visit_ms", load.visit.take(), 0.5)
}

func (s sample) row() []string {
	row := make([]string, len(columns))
	for i, column := range columns {
		if value, ok := s[column]; ok {
			row[i] = fmt.Sprintf("%.2f", value)
		}
	}
	return row
}

func saveProfiles(node *cluster.Node, dir string, n int) error {
	for _, kind := range []string{"heap", "goroutine"} {
		var profile string
		if err := node.Get(admin.PathProfiles+kind+"?gc=1", &profile); err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(dir, fmt.Sprintf("%s-%d.pprof", kind, n)), []byte(profile), 0o644); err != nil {
			return err
		}
	}
	return nil
}
