package cluster

import (
	"flag"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"
)

// Shared is a cluster that a package's tests share. Tests that inject faults must not run in parallel. Each test starts
// with all nodes running, connected and ready. Data from other tests may be present, so tests should use unique names
// and addresses.
type Shared struct {
	Options Options

	mu      sync.Mutex // held during For
	tb      *sharedTB
	cluster *Cluster
	failed  bool // whether the most recent test failed
}

// sharedTB is the testing.TB of a cluster that outlives a test. It defers cleanups until End.
type sharedTB struct {
	testing.TB // the most recent test, which receives failures
	cleanups   []func()
}

func (l *sharedTB) Cleanup(f func()) { l.cleanups = append(l.cleanups, f) }

// SetParallelism lets n parallel tests run at once, unless the -parallel flag is given. The default of one per CPU is too
// low for tests that mostly wait. Call it from TestMain.
func SetParallelism(n int) {
	if !flag.Parsed() {
		flag.Parse()
	}
	explicit := false
	flag.Visit(func(f *flag.Flag) { explicit = explicit || f.Name == "test.parallel" })
	if !explicit {
		flag.Set("test.parallel", fmt.Sprint(n))
	}
}

// For returns the cluster for use during t. The first call starts it.
func (s *Shared) For(t testing.TB) *Cluster {
	t.Helper()
	t.Cleanup(func() { s.ended(t) })
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cluster == nil {
		s.start(t)
	} else {
		report := t.Errorf
		if s.failed {
			report = t.Logf // the failure was already reported
		}
		s.tb.TB = t
		if err := s.repair(); err != nil {
			report("cannot repair the cluster after the previous test; starting a new one: %v", err)
			s.start(t)
		}
	}
	c := *s.cluster
	c.t = t
	logs := map[*Node]int{}
	for _, n := range c.Nodes {
		logs[n] = len(n.Log())
	}
	t.Cleanup(func() {
		for _, n := range c.Nodes {
			if ended, err := n.exitedUnexpectedly(); ended {
				t.Errorf("node %s exited unexpectedly: %v", n.Name, err)
			}
		}
		if t.Failed() {
			for _, n := range c.Nodes {
				t.Logf("end of node %s's log for this test:\n%s", n.Name, tail(n.Log()[logs[n]:], 60))
			}
		}
	})
	return &c
}

// ended records whether t has failed.
func (s *Shared) ended(t testing.TB) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failed = t.Failed()
}

func (s *Shared) start(t testing.TB) {
	t.Helper()
	s.End() // clean up a failed start
	s.tb = &sharedTB{TB: t}
	options := s.Options
	options.NoWait = true // wait below, when End can already stop the cluster
	s.cluster = Start(s.tb, options)
	s.cluster.quiet = true
	s.cluster.WaitReady(90 * time.Second)
}

// repair heals all connections, and resumes or restarts all nodes.
func (s *Shared) repair() error {
	for i := range s.cluster.Nodes {
		s.cluster.Rejoin(i)
	}
	for _, n := range s.cluster.Nodes {
		if n.Running() {
			n.Continue()
		} else {
			n.Kill() // reap the exited process
			n.Restart()
		}
	}
	return s.cluster.waitReady(90 * time.Second)
}

// End stops the cluster. A package that has a Shared calls it from TestMain.
func (s *Shared) End() {
	if s.tb == nil {
		return
	}
	for _, cleanup := range slices.Backward(s.tb.cleanups) {
		cleanup()
	}
	s.tb, s.cluster = nil, nil
}
