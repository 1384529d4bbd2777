//go:build e2e

// Package endurance tests how a node ages. A secured cluster serves a fixed load of mixed clients, with a fault every
// 20 seconds. No message may be lost, no client may stall, and nothing may grow.
//
// A node that restarts forgets its leaks. So one node, the survivor, is only paused and partitioned, and its samples
// decide the verdict. Some clients keep their connections to it for the whole run, for the same reason.
package endurance

import (
	"cmp"
	"flag"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	duration   = flag.Duration("duration", 0, "length of the run, at least 10m for a reliable verdict; 0 skips it")
	results    = flag.String("results", "", "directory for the samples, the plot, the profiles and the logs (default: a temporary one)")
	withFaults = flag.Bool("faults", true, "false keeps each leader in place, which shows the leaks that a change of leader would clear")
)

const (
	user     = "app"
	password = "open sesame"

	// patience is the longest that a message may take, or an activity may fail. It spans several faults on a busy machine.
	patience = 90 * time.Second

	// What a node keeps on purpose must level off before the early window, or it would look like a leak. So the caches
	// are small, and the node forgets message IDs and abandoned subscriptions soon.
	config = `
memory: 256MiB
policies:
  - {pattern: jobs, deduplicate-window: 1m, type: queue, default-max-deliveries: 3, dead-letter-address: dead}
  - {pattern: dead, type: queue}
  - {pattern: files, deduplicate-window: 1m, type: queue}
  - {pattern: orders, deduplicate-window: 1m, type: queue}
  - {pattern: invoices, type: queue}
  - {pattern: python, deduplicate-window: 1m, type: queue}
  - {pattern: events.eu, deduplicate-window: 1m, retain-bytes: 1MiB}
  - {pattern: calls, distribution: balanced}
  - {pattern: "*.churn", deduplicate-window: 1m, default-expires-after: 20s, default-max-age: 15s}
`
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func TestNothingIsLostOrGrowsInALongRun(t *testing.T) {
	testenv.SoakOnly(t)
	if *duration == 0 {
		t.Skip("soak test: set -duration to run it")
	}
	dir := cmp.Or(*results, t.TempDir())
	must(t, os.MkdirAll(dir, 0o755))
	events := log.New(create(t, dir, "events.log"), "", log.Ltime|log.Lmicroseconds)

	ca := t.TempDir()
	_, err := certs.InitCA(ca, "test", 2*cluster.CertificateValidity)
	must(t, err)
	c := cluster.Start(t, cluster.Options{
		CA: ca, AMQPS: true, Proxies: true, Config: config,
		Users: map[string]string{user: password},
		Env:   map[string]string{"POSTHOUSE_LIMITS_UNDELETE": "20s"},
	})
	defer saveLogsAndPlot(t, c, dir)

	load := newWorkload(t, c, filepath.Join(ca, "ca.crt"), events)
	defer load.stop()
	startStreams(load)
	startChurn(load)
	sampler := startSampler(t, c, load, dir)
	defer sampler.stop()

	faults := newNemesis(t, c, events)
	ticker := time.NewTicker(faultInterval)
	defer ticker.Stop()
	for end := time.Now().Add(*duration); time.Now().Before(end); <-ticker.C {
		if *withFaults {
			faults.injectNext()
		}
		c.WaitReady(patience)
		must(t, load.check())
	}
	samples := sampler.stop()
	load.finish()
	checkSurvivor(t, samples, *duration)
}

// survivor returns the node that is never restarted. It is the preferred leader of meta and of one shard.
func survivor(c *cluster.Cluster) *cluster.Node { return c.Nodes[0] }

func saveLogsAndPlot(t *testing.T, c *cluster.Cluster, dir string) {
	for _, n := range c.Nodes {
		must(t, os.WriteFile(filepath.Join(dir, n.Name+".log"), []byte(n.Log()), 0o644))
	}
	script, err := filepath.Abs("testdata/plot.gnuplot")
	must(t, err)
	plot := exec.Command("gnuplot", script)
	plot.Dir = dir
	if out, err := plot.CombinedOutput(); err != nil {
		t.Errorf("plot the samples with gnuplot (Debian: gnuplot-nox): %v\n%s", err, out)
	}
}

// create creates a file that is closed with the test.
func create(t *testing.T, dir, name string) *os.File {
	f, err := os.Create(filepath.Join(dir, name))
	must(t, err)
	t.Cleanup(func() { must(t, f.Close()) })
	return f
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
