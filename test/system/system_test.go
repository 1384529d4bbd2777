package system

import (
	"context"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

var (
	seeds      = flag.Int("seeds", 0, "how many seeds to run (0 for one seed in the soak, and none otherwise)")
	faults     = flag.Int("faults", 25, "how many faults to inject in each run")
	everything = flag.Bool("everything", false, "use all features and kinds of fault, instead of a random subset")
	keepGoing  = flag.Bool("keep-going", false, "run the remaining seeds after one has failed")
	standstill = flag.Duration("standstill", time.Minute, "fail if a virtual second takes this long")
	logLevel   = slog.LevelInfo
)

func init() { flag.TextVar(&logLevel, "log", logLevel, "the nodes' log level") }

func TestEveryFeatureKeepsTheGuaranteesAmongFaults(t *testing.T) {
	if *seeds == 0 {
		testenv.SoakOnly(t) // One seed takes a minute, which is too long for `go test ./...`. The gate's step "system" passes -seeds.
	}
	var hasFailed atomic.Bool
	total := totals{exceptions: map[string]int{}}
	t.Cleanup(func() { t.Log(&total) })
	for seed := range testenv.Seeds(max(*seeds, 1)) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			if hasFailed.Load() {
				t.Skip("another seed has failed")
			}
			report := simulate(t, seed, func(s System) *Report {
				return Run(s, Options{Seed: seed, Faults: *faults, Everything: *everything, HasVirtualTime: true})
			})
			total.add(report)
			if len(report.Violations) > 0 && !*keepGoing {
				hasFailed.Store(true)
			}
		})
	}
}

// simulate makes one run on a new simulated system. If the run breaks a guarantee, it fails the test and saves the evidence.
func simulate(t *testing.T, seed uint64, run func(System) *Report) (report *Report) {
	var log logBuffer
	inVirtualTime(t, &log, func(t *testing.T) {
		s := startSimulation(t, seed, &log)
		defer s.close()
		report = run(s)
	})
	if len(report.Violations) == 0 {
		t.Log(report.Summary())
		return report
	}
	t.Error(report)
	save(t, "report.txt", report.String())
	save(t, "history.txt", report.Details())
	save(t, "nodes.log", log.String())
	return report
}

// totals sums the reports of several seeds. Its list of exceptions shows one that is too wide, or no longer needed.
type totals struct {
	mu               sync.Mutex
	faults, accepted int
	exceptions       map[string]int
}

func (s *totals) add(r *Report) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults += r.Faults
	s.accepted += r.Accepted
	for name, n := range r.Exceptions {
		s.exceptions[name] += n
	}
}

func (s *totals) String() string {
	text := fmt.Sprintf("in all: %d faults, %d accepted messages, and these exceptions:", s.faults, s.accepted)
	for _, name := range slices.Sorted(maps.Keys(s.exceptions)) {
		text += fmt.Sprintf("\n%8d  %s", s.exceptions[name], name)
	}
	return text
}

// save writes a file that the flag -artifacts keeps.
func save(t *testing.T, name, text string) {
	if err := os.WriteFile(filepath.Join(t.ArtifactDir(), name), []byte(text), 0o600); err != nil {
		t.Error(err)
	}
}

// inVirtualTime runs f in a bubble. If time stands still there, it saves the log, and ends the process with the stacks of
// all goroutines. The cause is then a busy loop, or a mutex whose holder waits for something.
func inVirtualTime(t *testing.T, log *logBuffer, f func(*testing.T)) {
	testenv.Slow(t) // even the shortest simulation takes seconds
	var seconds atomic.Int64
	watching, stop := context.WithCancel(context.Background())
	defer stop()
	go func() {
		for last := int64(-1); sleep(watching, *standstill); last = seconds.Load() {
			if seconds.Load() == last {
				save(t, "nodes.log", log.String())
				debug.SetTraceback("all")
				panic(fmt.Sprintf("%s: virtual time stands still at %d s", t.Name(), last))
			}
		}
	}()
	defer func() {
		// A bubble panics if goroutines remain. Those that meet damaged data block forever by design.
		failure := recover()
		isExpected := strings.Contains(log.String(), damageMarker) || strings.Contains(log.String(), fatalPrefix)
		if failure != nil && !(isExpected && strings.HasPrefix(fmt.Sprint(failure), "deadlock")) {
			panic(failure)
		}
	}()
	synctest.Test(t, func(t *testing.T) {
		go func() {
			for sleep(t.Context(), time.Second) {
				seconds.Add(1)
			}
		}()
		f(t)
	})
}
