//go:build e2e

// Package progress tests that dispatch keeps going (G14) when its features are combined and nodes are killed.
//
//	publishers -> work.jobs    queue: good jobs among blockers -> workers, two of them transacted -> results
//	           -> work.prioritized  queue: urgent jobs pass a growing backlog -> slow workers
//	           -> ordered      queue: groups, retries, a window of 1 -> workers
//	           -> work.events  topic -> audit, which is rewound; lossy, which overflows;
//	                                    and recovered, which overflows and has its drops redelivered
//	           -> work.readings topic -> dashboard, which keeps the last value of each key
//
// Every publisher is a named producer that resends until it is answered. So each message is stored exactly once, and
// the final counts are exact.
package progress

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	jobsQueue    = "work.jobs"
	orderedQueue = "ordered"
	resultsQueue = "results"
	eventsTopic  = "work.events"

	// The windows are small, so that each kind of blocker outnumbers them many times.
	config = `
policies:
  - {pattern: work.jobs, type: queue, retain-bytes: 16MiB, default-max-in-flight: 20}
  - {pattern: work.prioritized, type: queue, default-priority-delivery: on}
  - {pattern: work.events, retain-bytes: 1MiB}
  - {pattern: ordered, type: queue, default-max-in-flight: 1}
  - {pattern: results, type: queue}
`

	// maxSilence is the longest that a queue's workers may finish nothing. A failover takes about 4 s; the rest is for
	// a busy machine.
	maxSilence = 10 * time.Second
	// maxWait is the longest that one good job may take, from its acceptance. It may meet several kills.
	maxWait = 30 * time.Second

	// diskOverhead is what a node may store besides twice the backlog and the retained messages: 160 MiB of log, the
	// segments at its two ends, and the state database.
	diskOverhead = (160 + 2*32 + 64) << 20
	// minVolume is so far above the disk bound that a node that frees nothing fails.
	minVolume = 2 * diskOverhead
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.RemoveBinaries()
	os.Exit(code)
}

func TestG14MixedWorkFinishesDespiteKills(t *testing.T) {
	testenv.SoakOnly(t)
	sockets := t.TempDir()
	env := map[string]string{"POSTHOUSE_TEST_FAULTS": filepath.Join(sockets, "$NODE")}
	c := cluster.Start(t, cluster.Options{Config: config, Tags: []string{"posthouse_faults"}, Env: env, Routers: []cluster.Router{
		{Name: "interior", To: []string{"a", "b", "c"}},
		{Name: "edge", To: []string{"interior", "c"}, Edge: true},
	}})
	s := actor.Begin(t, c)
	s.Create(c.Nodes[0], "audit", eventsTopic, model.Limits{})
	s.Create(c.Nodes[0], "lossy", eventsTopic, model.Limits{MaxMessages: 4 * lossyWindow, MaxInFlight: lossyWindow})
	s.Create(c.Nodes[0], "recovered", eventsTopic, model.Limits{MaxMessages: 2 * recoveredWindow, MaxInFlight: recoveredWindow})
	jobs := newQueue(s, jobsQueue, mixedJobs)
	ordered := newQueue(s, orderedQueue, orderedJobs)
	results := newResults(s)
	edited := newEdited(s)
	events := newEvents(s)

	edge := c.Named("edge")
	publishers, consumers := newClients(s), newClients(s)
	for i, n := range append(slices.Clone(c.Nodes), edge) {
		consumers.start(n, jobs.worker(colours[i%len(colours)]))
		consumers.start(n, ordered.worker(""))
		publishers.start(n, jobs.publisher(n.Name, uint64(10+i), 10*time.Millisecond))
		publishers.start(n, ordered.publisher(n.Name, uint64(20+i), 100*time.Millisecond))
	}
	prioritized := startPrioritized(s, publishers, consumers, append(slices.Clone(c.Nodes), edge))
	// An edge refuses transactions, so one of these workers uses its interior router.
	consumers.start(c.Named("interior"), jobs.transactedWorker(results, 30))
	consumers.start(c.Nodes[0], jobs.transactedWorker(results, 31))
	consumers.start(c.Nodes[1], results.consume)
	dashboard := newDashboard(s)
	consumers.start(edge, dashboard.consumer())
	publishers.start(c.Nodes[2], dashboard.publisher())
	consumers.start(edge, events.audit.consume)
	consumers.start(edge, events.lossy.consume)
	consumers.start(c.Nodes[2], events.recovered.consume)
	publishers.start(c.Nodes[1], events.publisher())
	stopOperators := startOperators(s)
	defer stopOperators()
	consumers.start(edge, edited.consume)
	defer edited.startEditor(s)()

	rng := testenv.Rand(1)
	victims := []func() *cluster.Node{
		func() *cluster.Node { return s.LeaderOf(jobsQueue) },
		func() *cluster.Node { return s.LeaderOf(jobsQueue) },
		func() *cluster.Node { return s.LeaderOf(orderedQueue) },
		func() *cluster.Node { return s.LeaderOf(resultsQueue) },
		func() *cluster.Node { return c.Leader(0, actor.Timeout) },
		func() *cluster.Node { return c.Named("interior") },
		func() *cluster.Node { return edge },
	}
	queues := []*meter{jobs.meter, ordered.meter}
	all := append([]*meter{results.meter, events.audit.meter, events.lossy.meter, events.recovered.meter, dashboard.meter}, queues...)
	all = append(all, edited.meter)
	awaitProgress := func(meters []*meter) {
		t.Helper()
		for _, m := range meters {
			m.awaitMore(s, 20)
		}
	}
	kills := 0
	awaitProgress(all)
	for kills < 2*len(victims) || jobs.volume.Load() < minVolume {
		for _, i := range rng.Perm(len(victims)) {
			time.Sleep(time.Duration(2000+rng.IntN(3000)) * time.Millisecond)
			// Half of the seeks come just before a kill, so that it interrupts the replay.
			seekFirst := rng.IntN(2) == 0
			victim := victims[i]()
			if seekFirst {
				events.audit.rewind(s, c.Others(victim)[0], 1+rng.IntN(300))
			}
			s.Step("kill %s", victim.Name)
			victim.Kill()
			kills++
			time.Sleep(time.Duration(rng.IntN(4000)) * time.Millisecond)
			if !seekFirst {
				events.audit.rewind(s, c.Others(victim)[0], 1+rng.IntN(300))
			}
			// Some nodes return at once, and others only when the work has gone on without them.
			if rng.IntN(2) == 0 {
				awaitProgress(queues)
			}
			victim.Restart()
			c.WaitReady(actor.Timeout)
			awaitProgress(all)
			events.audit.awaitReplay(s)
		}
		checkDisks(s, jobs)
		shortenDisks(s, sockets, func() { awaitProgress(all) })
	}

	publishers.stop()
	prioritized.checkFinished(s)
	jobs.checkFinished(s)
	ordered.checkFinished(s)
	dashboard.checkFinished(s)
	results.checkFinished(s)
	events.checkFinished(s, kills)
	edited.checkFinished(s, events)
	consumers.stop()
	s.End()
}

// checkDisks waits, while the traffic continues, until each node stores little more than is unacknowledged or retained.
func checkDisks(s *actor.Scenario, jobs *queue) {
	s.T.Helper()
	for _, n := range s.Cluster.Nodes {
		var used, bound int64
		s.Eventually(func() bool {
			// The other backlogs have small messages, and the policy retains 17 MiB. Kept messages count as retained.
			needed := int64(s.MustShow(n, jobsQueue).Bytes+s.MustShow(n, "lossy").Kept.Bytes) + 17<<20
			bound = 2*needed + diskOverhead
			used = n.DiskUsage("log") + n.DiskUsage("state")
			return used <= bound
		}, func() string {
			return fmt.Sprintf("node %s stores %d MiB, want at most %d", n.Name, used>>20, bound>>20)
		})
		s.Step("node %s stores %d MiB of the %d MiB published; the bound is %d", n.Name, used>>20, jobs.volume.Load()>>20, bound>>20)
	}
}

// role is what a client does on one connection. It returns when the connection fails, or when stopping ends.
type role func(stopping context.Context, c *endpointtest.Client) error

// clients is a set of clients that stop together.
type clients struct {
	scenario *actor.Scenario
	stopping context.Context
	cancel   context.CancelFunc
	running  sync.WaitGroup
}

func newClients(s *actor.Scenario) *clients {
	all := &clients{scenario: s}
	all.stopping, all.cancel = context.WithCancel(context.Background())
	s.T.Cleanup(all.stop)
	return all
}

// start runs a client, and reconnects it after each error. It always returns to the same node, so that the edge keeps
// its clients.
func (all *clients) start(n *cluster.Node, play role) {
	test := all.scenario.T.Context()
	all.running.Go(func() {
		for ; test.Err() == nil; time.Sleep(100 * time.Millisecond) {
			c, err := endpointtest.Dial(test, n.AMQP, endpoint.Config{SASL: &endpoint.Credentials{}})
			if err != nil {
				continue
			}
			err = play(all.stopping, c)
			c.Abort()
			if errors.Is(err, context.Canceled) {
				return
			}
			if !errors.Is(err, endpointtest.ErrLinkLost) {
				all.scenario.Step("a client at %s reconnects: %v", n.Name, err)
			}
		}
	})
}

func (all *clients) stop() {
	all.cancel()
	all.running.Wait()
}

// meter counts what some consumers have finished, and measures their longest silence.
type meter struct {
	name string

	mu      sync.Mutex
	count   int
	last    time.Time
	silence time.Duration
}

func (m *meter) add() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.count > 0 {
		m.silence = max(m.silence, time.Since(m.last))
	}
	m.count++
	m.last = time.Now()
}

func (m *meter) read() (count int, silence time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.count, m.silence
}

func (m *meter) awaitMore(s *actor.Scenario, n int) {
	s.T.Helper()
	before, _ := m.read()
	s.Eventually(func() bool {
		count, _ := m.read()
		return count >= before+n
	}, func() string { return fmt.Sprintf("%s makes no progress: %s", m.name, why(s, m.name)) })
}

// checkSilence is for consumers that always have work: those of a queue with publishers and workers at every node.
func (m *meter) checkSilence(s *actor.Scenario) {
	s.T.Helper()
	count, silence := m.read()
	s.Step("%s: %d finished, longest silence %v", m.name, count, silence.Round(time.Millisecond))
	if silence > maxSilence {
		s.T.Errorf("%s finished nothing for %v, want at most %v", m.name, silence, maxSilence)
	}
}

// why returns a running member's explanation of what a subscription waits for.
func why(s *actor.Scenario, name string) string {
	running := slices.IndexFunc(s.Cluster.Nodes, (*cluster.Node).Running)
	out, err := s.Cluster.Nodes[running].Command("subscription", "why", name)
	if err != nil {
		return err.Error()
	}
	return out
}
