//go:build e2e

package system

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

const mib = 1 << 20

// columns are those of samples.csv.
var columns = []string{
	"minute", "idle", "heap_mib", "rss_mib", "goroutines", "connections", "tables", "other_descriptors", "disk_mib", "state_mib",
	"metrics", "subscriptions", "shards_led", "cpu_percent",
}

// sample has the values of a node at one time, by column.
type sample map[string]float64

// sampler writes the samples of one node to samples.csv.
type sampler struct {
	t        *testing.T
	node     *cluster.Node
	file     io.Writer
	start    time.Time
	previous sample
	idle     []sample // those between runs
}

func newSampler(t *testing.T, node *cluster.Node, dir string) *sampler {
	file, err := os.Create(filepath.Join(dir, "samples.csv"))
	must(t, err)
	t.Cleanup(func() { must(t, file.Close()) })
	s := &sampler{t: t, node: node, file: file, start: time.Now()}
	s.writeRow(columns)
	return s
}

func (s *sampler) take(isIdle bool) {
	values, err := measure(s.node)
	if err != nil {
		return // the node is frozen
	}
	values["minute"] = time.Since(s.start).Minutes()
	values.addCPUSince(s.previous)
	s.previous = values
	if isIdle {
		values["idle"] = 1
		s.idle = append(s.idle, values)
	}
	s.writeRow(values.row())
}

func (s *sampler) writeRow(row []string) {
	_, err := fmt.Fprintln(s.file, strings.Join(row, ","))
	must(s.t, err)
}

func measure(node *cluster.Node) (sample, error) {
	metrics, series, err := scrape(node)
	if err != nil {
		return nil, err
	}
	open, err := countDescriptors(node.PID())
	if err != nil {
		return nil, err
	}
	// The collector derives its next goal from the live heap. Forcing a collection instead would disturb the node.
	liveHeap := metrics["go_memstats_next_gc_bytes"] / (1 + metrics["go_gc_gogc_percent"]/100)
	return sample{
		"heap_mib":          liveHeap / mib,
		"rss_mib":           metrics["process_resident_memory_bytes"] / mib,
		"goroutines":        metrics["go_goroutines"],
		"connections":       float64(open.connections),
		"tables":            float64(open.tables),
		"other_descriptors": float64(open.others),
		"disk_mib":          float64(node.DiskUsage()) / mib,
		"state_mib":         float64(node.DiskUsage("state")) / mib,
		"metrics":           float64(series),
		"subscriptions":     metrics["posthouse_meta_subscriptions"],
		"shards_led":        metrics["posthouse_leader_leading"],
		"cpu_s":             metrics["process_cpu_seconds_total"],
	}, nil
}

// descriptors counts the open file descriptors of a process by kind. The numbers of connections and tables depend on the recent
// elections and compactions, and their variation would hide a leak in the total.
type descriptors struct {
	connections int // established TCP connections
	tables      int // the files of Pebble's tables, each counted once
	// others includes what a leak typically leaves behind: a connection that the peer has closed, a deleted file, or a second
	// descriptor of a table.
	others int
}

func countDescriptors(pid int) (d descriptors, err error) {
	dir := fmt.Sprintf("/proc/%d/fd", pid)
	entries, err := os.ReadDir(dir)
	if err != nil {
		return d, err
	}
	established, err := establishedSockets()
	if err != nil {
		return d, err
	}
	tables := map[string]bool{}
	for _, entry := range entries {
		switch target, err := os.Readlink(filepath.Join(dir, entry.Name())); {
		case err != nil:
			// The process has just closed the descriptor.
		case established[target]:
			d.connections++
		case strings.HasSuffix(target, ".sst") && !tables[target]: // The target of a deleted file ends with " (deleted)".
			tables[target] = true
			d.tables++
		default:
			d.others++
		}
	}
	return d, nil
}

// establishedSockets returns the machine's established IPv4 connections, in the form of a descriptor's target: "socket:[INODE]".
func establishedSockets() (map[string]bool, error) {
	table, err := os.ReadFile("/proc/net/tcp")
	if err != nil {
		return nil, err
	}
	const stateColumn, inodeColumn, stateEstablished = 3, 9, "01" // see proc_net_tcp in the kernel's documentation
	established := map[string]bool{}
	for line := range strings.Lines(string(table)) {
		if fields := strings.Fields(line); len(fields) > inodeColumn && fields[stateColumn] == stateEstablished {
			established["socket:["+fields[inodeColumn]+"]"] = true
		}
	}
	return established, nil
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
	if previous != nil {
		s["cpu_percent"] = 100 * used / elapsed
	}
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
