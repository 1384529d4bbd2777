//go:build e2e

// Package system runs the workload and the checker of test/system against real processes.
package system

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/test/system"
)

var (
	seeds  = flag.Int("seeds", 1, "how many seeds to run, each on a new cluster")
	faults = flag.Int("faults", 15, "how many faults to inject in each run")
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func TestEveryFeatureKeepsTheGuaranteesAmongProcesses(t *testing.T) {
	testenv.SoakOnly(t)
	for seed := range testenv.Seeds(*seeds) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			p := startProcesses(t, seed, current)
			report := system.Run(p, system.Options{Seed: seed, Faults: *faults})
			mustPass(t, p, report, t.ArtifactDir())
		})
	}
}

// mustPass ends the test if a run has broken a guarantee. It then saves the history and the nodes' logs in dir.
func mustPass(t *testing.T, p *processes, report *system.Report, dir string) {
	t.Helper()
	if len(report.Violations) == 0 {
		t.Log(report.Summary())
		return
	}
	save(t, dir, "history.txt", report.Details())
	p.saveLogs(dir)
	t.Fatal(report)
}

func save(t testing.TB, dir, name, text string) {
	t.Helper()
	must(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644))
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
