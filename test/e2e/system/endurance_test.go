//go:build e2e

package system

import (
	"cmp"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/test/system"
	"github.com/posthouse/posthouse/waypoint/admin"
)

var (
	duration = flag.Duration("duration", 0, "length of the endurance test, at least 20m for a reliable verdict; 0 skips it")
	results  = flag.String("results", "", "directory for its samples, plot, profiles and logs (default: that of the artifacts)")
)

const (
	// survivor is the node that is never restarted, because it would forget its leaks.
	survivor = system.FirstMember

	// maxIdleDisk is what a member without backlogs may store: for each of three shards 160 MiB of log and the segment
	// in which that starts, and the state. The logs take over an hour to fill, so their growth says nothing.
	maxIdleDisk = (3*(160+32) + 64) * mib
)

// sparing is a system in which the survivor has only faults that it outlives.
type sparing struct{ *processes }

func (s sparing) Supports(kind system.FaultKind, node string) bool {
	isGentle := slices.Contains([]system.FaultKind{system.Freeze, system.Partition, system.OneWayPartition, system.Latency}, kind)
	return (node != survivor || isGentle) && s.processes.Supports(kind, node)
}

// One cluster serves run after run, with all features. Each run uses new names and removes its state. So the survivor must
// look the same in every pause between two runs, and only the samples of the pauses decide whether anything grows.
func TestNothingIsLostOrGrowsInALongRun(t *testing.T) {
	testenv.SoakOnly(t)
	if *duration == 0 {
		t.Skip("soak test: set -duration to run it")
	}
	dir := cmp.Or(*results, t.ArtifactDir())
	must(t, os.MkdirAll(dir, 0o755))
	p := startProcesses(t, testenv.Seed(), current)
	defer p.saveLogs(dir)
	defer plot(t, dir)
	sampler := newSampler(t, p.node(survivor), dir)

	for run := 0; time.Since(sampler.start) < *duration; run++ {
		options := system.Options{Seed: testenv.Seed() + uint64(run), Faults: *faults, Everything: true}
		mustPass(t, p, runAndSample(p, options, sampler), dir)
		restoreShape(t, p)
		checkDisks(t, p)
		// A profile forces a collection, without which an idle node would report the heap of its last busy moment.
		must(t, saveProfiles(p.node(survivor), dir, run))
		for range minSamples {
			time.Sleep(time.Second)
			sampler.take(true)
		}
	}
	checkSurvivor(t, sampler.idle)
}

func runAndSample(p *processes, o system.Options, s *sampler) *system.Report {
	done := make(chan *system.Report)
	go func() { done <- system.Run(sparing{p}, o) }()
	for {
		select {
		case report := <-done:
			return report
		case <-time.After(3 * time.Second):
			s.take(false)
		}
	}
}

// restoreShape gives the survivor the same work in each pause: two peers, and its share of the leaders.
func restoreShape(t *testing.T, p *processes) {
	api := p.Admin(survivor)
	var err error
	change := func(request admin.ChangeMembersRequest) {
		isDone := eventually(func() bool {
			_, err = api.ChangeMembers(t.Context(), request)
			return err == nil
		})
		if !isDone {
			t.Fatalf("change %+v: %v", request, err)
		}
	}
	for _, fourth := range p.Members()[3:] {
		change(admin.ChangeMembersRequest{Remove: []string{fourth}})
		if !eventually(func() bool { return !p.node(fourth).Running() }) {
			t.Fatalf("the removed member %s still runs", fourth)
		}
		p.RetireMember(fourth)
	}
	change(admin.ChangeMembersRequest{Rebalance: true})
}

// checkDisks waits until each member has freed the space of the past runs.
func checkDisks(t *testing.T, p *processes) {
	for _, name := range p.Members() {
		n := p.node(name)
		var used int64
		isFreed := eventually(func() bool {
			used = n.DiskUsage("log") + n.DiskUsage("state")
			return used <= maxIdleDisk
		})
		if !isFreed {
			t.Fatalf("the idle node %s stores %d MiB, want at most %d", name, used/mib, maxIdleDisk/mib)
		}
	}
}

func plot(t *testing.T, dir string) {
	script, err := filepath.Abs("testdata/plot.gnuplot")
	must(t, err)
	gnuplot := exec.Command("gnuplot", script)
	gnuplot.Dir = dir
	if out, err := gnuplot.CombinedOutput(); err != nil {
		t.Errorf("plot the samples with gnuplot (Debian: gnuplot-nox): %v\n%s", err, out)
	}
}
