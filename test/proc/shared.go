package proc

import (
	"flag"
	"fmt"
	"sync"
	"testing"
	"time"
)

// Shared is a cluster that the tests of a package use one after the other, or at the same time if they are parallel: these break
// nothing. Each test finds all nodes running, all connections whole and everybody ready; what other tests publish and subscribe may
// be there, so addresses and names should be a test's own.
type Shared struct {
	Options Options

	mu      sync.Mutex // while the cluster is given to a test
	life    *life
	cluster *Cluster
	failed  bool // the test that has ended last
}

// life is the testing.TB of what outlives a test: it fails the test that has come last, and cleans up in End.
type life struct {
	testing.TB // the test that has come last: the only one that runs, or one of those that break nothing
	cleanups   []func()
}

func (l *life) Cleanup(f func()) { l.cleanups = append(l.cleanups, f) }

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

// For gives the cluster to a test, for as long as that runs. The first call starts it.
func (s *Shared) For(t testing.TB) *Cluster {
	t.Helper()
	t.Cleanup(func() { s.ended(t) })
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cluster == nil {
		s.start(t)
	} else {
		complain := t.Errorf
		if s.failed {
			complain = t.Logf // it has been reported once
		}
		s.life.TB = t
		if err := s.mend(); err != nil {
			complain("what the test before this one left can't be mended, so a new cluster is started: %v", err)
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
			if ended, err := n.endedByItself(); ended {
				t.Errorf("node %s has ended by itself: %v", n.Name, err)
			}
		}
		if t.Failed() {
			for _, n := range c.Nodes {
				t.Logf("node %s's log of this test ends:\n%s", n.Name, tail(n.Log()[logs[n]:], 60))
			}
		}
	})
	return &c
}

// ended notes how a test has ended, while it can be asked.
func (s *Shared) ended(t testing.TB) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failed = t.Failed()
}

func (s *Shared) start(t testing.TB) {
	t.Helper()
	s.End() // of a start that failed
	s.life = &life{TB: t}
	options := s.Options
	options.NoWait = true // a cluster that does not get ready is to be ended all the same
	s.cluster = Start(s.life, options)
	s.cluster.quiet = true
	s.cluster.WaitReady(90 * time.Second)
}

// mend undoes what a test may have left broken, as far as nodes that start again do.
func (s *Shared) mend() error {
	for i := range s.cluster.Nodes {
		s.cluster.Rejoin(i)
	}
	for _, n := range s.cluster.Nodes {
		if n.Running() {
			n.Continue()
		} else {
			n.Kill() // forget that it ended
			n.Restart()
		}
	}
	return s.cluster.waitReady(90 * time.Second)
}

// End stops the cluster. A package that has a Shared calls it from TestMain.
func (s *Shared) End() {
	if s.life == nil {
		return
	}
	for i := len(s.life.cleanups) - 1; i >= 0; i-- {
		s.life.cleanups[i]()
	}
	s.life, s.cluster = nil, nil
}
