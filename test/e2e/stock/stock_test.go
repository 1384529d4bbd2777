//go:build e2e && external

// Package stock tests G16 with programs that were not written for a test: Proton's examples, RabbitMQ's shovel, and the
// programs of the documentation. Success is what the programs report. The soak's step "clients" runs it.
package stock

import (
	"log"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/proton"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const timeout = 150 * time.Second

func TestMain(m *testing.M) {
	cluster.SetParallelism(8) // the scenarios mostly wait
	var err error
	if programDir, err = os.MkdirTemp("", "posthouse-stock-"); err != nil {
		log.Fatal(err)
	}
	code := m.Run()
	os.RemoveAll(programDir)
	proton.RemovePrograms()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func TestG16SlowJobsRunOnce(t *testing.T) {
	forEachConsumer(t, func(t *testing.T, s *site, c consumer) {
		jobs := slices.Concat(c.jobs("slow", 12), c.jobs("quick", 200))
		c.create(t, s)
		s.publish(t, c.name(), jobs)

		p := c.start(t, s)
		p.awaitLines("done: ", jobs)
		s.awaitEmpty(t, c.name())
		if started := p.count("started: "); started != len(jobs) {
			t.Errorf("%d jobs were started %d times", len(jobs), started)
		}
	})
}

func TestG16FailingJobStopsNoOther(t *testing.T) {
	forEachConsumer(t, func(t *testing.T, s *site, c consumer) {
		before, poison, after := c.jobs("before", 20), c.jobs("poison", 1), c.jobs("after", 20)
		c.create(t, s)
		s.run(t, "subscription", "set", c.name(), "--max-deliveries", "3", "--yes")
		s.publish(t, c.name(), slices.Concat(before, poison, after))

		p := c.start(t, s)
		eventually(t, "the backlog is not empty", func() bool {
			if c.crashes && p.hasExited() {
				p.start()
			}
			return s.backlog(c.name()) == 0
		})
		p.awaitLines("done: ", slices.Concat(before, after))
		attempts := p.count("started: " + poison[0])
		// A crash with several unsettled deliveries counts no failure, because any of them may be the cause.
		hasUncountedCrashes := c.crashes && attempts > 3
		if attempts != 3 && !hasUncountedCrashes {
			t.Errorf("the failing job was tried %d times, want 3", attempts)
		}
	})
}

func TestG16ClientsContinueAfterAnOutage(t *testing.T) {
	clients := map[string]client{
		"proton-send-py":    sendWithPythonExample,
		"proton-send-cpp":   sendWithCPPExample,
		"proton-server-py":  serveWithPythonExample,
		"proton-server-cpp": serveWithCPPExample,
		"shovel":            shovelBothWays,
	}
	for _, c := range consumers {
		clients[c.name()] = c.workThroughOutage
	}
	for _, p := range publishers {
		clients[p.name()] = p.publishThroughOutage
	}
	forEachOutage(t, 45*time.Second, clients)
}

func TestG16OneConnectionWorksThroughALongOutage(t *testing.T) {
	forEachOutage(t, 2*time.Minute, map[string]client{"duplex": func(t *testing.T, s *site, o *outage) {
		s.createQueue(t, "duplex")
		p := s.start(t, python, testdata("duplex.py"), s.entry(), "duplex", "200")
		p.await("received 5\n")
		o.awaitStart()
		o.awaitEnd()
		p.awaitLines("received ", numbered("%d", 200))
	}})
}

// forEachConsumer runs a test for all consumers at once, on one node.
func forEachConsumer(t *testing.T, test func(*testing.T, *site, consumer)) {
	testenv.SoakOnly(t)
	t.Parallel()
	s := startSingle(t)
	var running sync.WaitGroup
	for _, c := range consumers {
		running.Go(func() {
			t.Run(c.name(), func(t *testing.T) { test(t, s, c) })
		})
	}
	running.Wait()
}

// A client runs a program through an outage.
type client func(*testing.T, *site, *outage)

// outage is one client's view of an outage that all clients share.
type outage struct {
	setUp, ready   func() // report the client's progress; further calls do nothing
	settingUp      *sync.WaitGroup
	started, ended <-chan struct{}
}

// awaitOthers returns when all clients have finished their slow setup, so that the outage is only moments away.
func (o *outage) awaitOthers() {
	o.setUp()
	o.settingUp.Wait()
}

// awaitStart returns when the outage starts, which is when all clients have called it.
func (o *outage) awaitStart() {
	o.setUp()
	o.ready()
	<-o.started
}

// awaitEnd returns when all nodes are ready again.
func (o *outage) awaitEnd() { <-o.ended }

// forEachOutage runs the clients through a lost quorum and, on another cluster, through a lost uplink.
func forEachOutage(t *testing.T, length time.Duration, clients map[string]client) {
	testenv.SoakOnly(t)
	t.Parallel()
	for name, start := range map[string]func(*testing.T) *site{"quorum": startMembers, "uplink": startEdge} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			runOutage(t, start(t), length, clients)
		})
	}
}

func runOutage(t *testing.T, s *site, length time.Duration, clients map[string]client) {
	started, ended := make(chan struct{}), make(chan struct{})
	var settingUp, preparing, running sync.WaitGroup
	settingUp.Add(len(clients))
	preparing.Add(len(clients))
	defer running.Wait()
	defer close(ended)
	for name, run := range clients {
		o := &outage{
			setUp: sync.OnceFunc(settingUp.Done), ready: sync.OnceFunc(preparing.Done),
			settingUp: &settingUp, started: started, ended: ended,
		}
		running.Go(func() {
			defer o.awaitStart() // the client may fail early, or -run may leave it out
			t.Run(name, func(t *testing.T) { run(t, s, o) })
		})
	}
	preparing.Wait()
	s.cut()
	close(started)
	time.Sleep(length)
	s.heal()
	s.WaitReady(timeout)
}
