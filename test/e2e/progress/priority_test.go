//go:build e2e

package progress

import (
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
)

// priorityQueue shares its namespace, and so its leader, with jobsQueue.
const priorityQueue = "work.prioritized"

// prioritized is a queue whose workers are too slow for its bulk jobs, so the others always have a backlog to pass.
type prioritized struct {
	*queue
	draining atomic.Bool

	// These are guarded by queue.mu.
	unflagged  map[string]int // deliveries as a first acquirer, by ID
	urgentWait time.Duration  // the longest, of the jobs above the default priority
}

func prioritizedJobs(rng *rand.Rand) job {
	j := job{colour: colours[0], size: 100, priority: new(uint8(rng.IntN(4)))}
	switch roll := rng.IntN(100); {
	case roll < 10:
		j.priority = new(uint8(4 + rng.IntN(6)))
		j.failures = rng.IntN(5) / 4
	case roll < 20:
		j.group = "group" // it must keep its order despite the priorities
	}
	return j
}

func startPrioritized(s *actor.Scenario, publishers, consumers *clients, nodes []*cluster.Node) *prioritized {
	p := &prioritized{queue: newQueue(s, priorityQueue, prioritizedJobs), unflagged: map[string]int{}}
	for i, n := range nodes {
		publishers.start(n, p.publisher(n.Name, uint64(70+i), 40*time.Millisecond))
		consumers.start(n, consumer(endpointtest.Queue(priorityQueue), 2, p.handle))
	}
	return p
}

func (p *prioritized) handle(m *endpointtest.Message) {
	id := idOf(m)
	succeeds := p.work(id)
	p.mu.Lock()
	if m.Header.FirstAcquirer {
		p.unflagged[id]++
	}
	if j := p.jobs[id]; *j.priority > amqp.DefaultPriority && !j.accepted.IsZero() {
		p.urgentWait = max(p.urgentWait, time.Since(j.accepted))
	}
	// Low priorities may starve, so maxWait applies only to the urgent jobs.
	p.longestWait = p.urgentWait
	p.mu.Unlock()

	if !p.draining.Load() {
		time.Sleep(100 * time.Millisecond) // the work
	}
	if succeeds {
		m.Settle(amqp.Accepted{})
	} else {
		m.Settle(amqp.Modified{DeliveryFailed: true})
	}
}

func (p *prioritized) checkFinished(s *actor.Scenario) {
	s.T.Helper()
	if backlog := s.MustShow(s.Cluster.Nodes[0], priorityQueue).Messages; backlog < 1000 {
		s.T.Errorf("%s has only %d jobs, so its urgent ones have had little to overtake", priorityQueue, backlog)
	}
	p.draining.Store(true)
	p.queue.checkFinished(s)
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.unflagged) == 0 {
		s.T.Errorf("all jobs of %s were flagged as redelivered", priorityQueue)
	}
	for id, n := range p.unflagged {
		if n > 1 {
			s.T.Errorf("G4: job %s came %d times as a first delivery", id, n)
		}
	}
}
