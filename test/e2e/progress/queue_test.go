//go:build e2e

package progress

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// colours are what the workers select.
var colours = []string{"red", "blue"}

const (
	unselected = "green"
	always     = 1 << 30 // job.failures of a job that never succeeds
	groups     = 8
)

// job describes a message of a queue.
type job struct {
	colour   string
	group    string
	delay    time.Duration
	failures int // how often workers fail it
	size     int
	priority *uint8 // nil for no header
}

// blocks reports whether the job stays in the queue until the end.
func (j job) blocks() bool {
	return j.colour == unselected || j.failures == always || j.delay == time.Hour
}

// mixedJobs has small blockers among large good jobs, so that every segment on disk has some that must be kept.
func mixedJobs(rng *rand.Rand) job {
	j := job{colour: colours[rng.IntN(len(colours))], size: 32 << 10}
	switch roll := rng.IntN(100); {
	case roll < 2:
		j.colour = unselected
	case roll < 4:
		j.delay = time.Hour
	case roll < 5:
		j.failures = always
	case roll < 7:
		j.failures = always
		j.group = "stuck"
	case roll < 15:
		j.delay = time.Duration(1+rng.IntN(2000)) * time.Millisecond
	case roll < 20:
		j.failures = 1 + rng.IntN(3)
	case roll < 60:
		// A group has one colour, because a message that its consumer does not select may go to another.
		group := rng.IntN(groups)
		j.group = fmt.Sprint("group-", group)
		j.colour = colours[group%len(colours)]
		if rng.IntN(50) == 0 {
			j.failures = 1
		}
	}
	if j.blocks() {
		j.size = 100
	}
	return j
}

// orderedJobs are all in groups, and many fail before they succeed.
func orderedJobs(rng *rand.Rand) job {
	j := job{colour: colours[0], group: fmt.Sprint("group-", rng.IntN(groups)), size: 100}
	switch roll := rng.IntN(100); {
	case roll < 2:
		j.failures = always
		j.group = "stuck"
	case roll < 25:
		j.failures = 1 + rng.IntN(3)
	}
	return j
}

// queue publishes jobs to one queue, works on them, and keeps their records.
type queue struct {
	address string
	newJob  func(*rand.Rand) job
	ledger  *ledger.Ledger
	meter   *meter
	volume  atomic.Int64 // bytes accepted
	test    context.Context

	// Each publisher's group is a publisher in the ledger, so the ledger checks the order within groups.
	grouped, ungrouped *ledger.Subscriber

	mu             sync.Mutex
	jobs           map[string]*jobState // by ID
	good, blockers uint64               // accepted
	longestWait    time.Duration
}

type jobState struct {
	job
	accepted time.Time
	failed   int
	finished bool
}

func newQueue(s *actor.Scenario, address string, newJob func(*rand.Rand) job) *queue {
	q := &queue{
		address: address, newJob: newJob, ledger: s.Ledger, meter: &meter{name: address}, test: s.T.Context(),
		grouped:   s.Ledger.Subscriber(address+" in groups", address+" grouped"),
		ungrouped: s.Ledger.Subscriber(address, address),
		jobs:      map[string]*jobState{},
	}
	q.grouped.MayRepeat()
	q.ungrouped.MayRepeat()
	q.ungrouped.MayReorder()
	return q
}

// publisher returns a role that publishes a job after each pause. stream selects its random numbers.
func (q *queue) publisher(name string, stream uint64, pause time.Duration) role {
	name = q.address + "@" + name
	rng := testenv.Rand(stream)
	records := map[string]*ledger.Publisher{}
	recordOf := func(j job) *ledger.Publisher {
		key, address := name, q.address
		switch {
		case j.blocks():
			// The ledger expects no delivery of these. checkFinished counts them.
			key, address = name+" blockers", "blockers"
		case j.group != "":
			key, address = name+" "+j.group, q.address+" grouped"
		}
		if records[key] == nil {
			records[key] = q.ledger.Publisher(key, address)
		}
		return records[key]
	}
	return producer(q.test, name, q.address, pause, func() (*amqp.Message, func()) {
		state := &jobState{job: q.newJob(rng)}
		record := recordOf(state.job)
		n, id := record.Send()
		q.mu.Lock()
		defer q.mu.Unlock()
		q.jobs[id] = state
		return state.message(id, rng), func() {
			record.Settle(n, ledger.Accepted)
			q.onAccepted(state)
		}
	})
}

func (j job) message(id string, rng *rand.Rand) *amqp.Message {
	// Random bytes, so that compression does not hide what a node keeps.
	body := make([]byte, j.size)
	rand.NewChaCha8([32]byte([]byte(fmt.Sprintf("%032d", rng.Uint64())))).Read(body)
	m := &amqp.Message{
		Properties:            &amqp.Properties{MessageID: id, GroupID: j.group},
		ApplicationProperties: amqp.Map{{Key: "colour", Value: j.colour}},
		Data:                  [][]byte{body},
	}
	if j.priority != nil {
		m.Header = &amqp.Header{Priority: *j.priority, FirstAcquirer: true}
	}
	if j.delay > 0 {
		m.MessageAnnotations = amqp.Map{{Key: amqp.Symbol("x-opt-delivery-delay"), Value: j.delay.Milliseconds()}}
	}
	return m
}

func (q *queue) onAccepted(j *jobState) {
	q.volume.Add(int64(j.size))
	q.mu.Lock()
	defer q.mu.Unlock()
	j.accepted = time.Now()
	if j.blocks() {
		q.blockers++
	} else {
		q.good++
	}
}

// producer returns a role that publishes the messages of next, one at a time. It resends each until it is accepted,
// even while it is stopping, and then calls the function that came with it.
func producer(test context.Context, name, address string, pause time.Duration, next func() (*amqp.Message, func())) role {
	var unanswered *amqp.Message
	var onAccepted func()
	return func(stopping context.Context, c *endpointtest.Client) error {
		out, err := c.AttachSender(test, amqp.Attach{
			Source: &amqp.Source{}, Target: &amqp.Target{Address: address}, Properties: map[amqp.Symbol]any{"posthouse:producer": name},
		})
		if err != nil {
			return err
		}
		ticker := time.NewTicker(pause)
		defer ticker.Stop()
		for ; unanswered != nil || stopping.Err() == nil; <-ticker.C {
			if unanswered == nil {
				unanswered, onAccepted = next()
			}
			ctx, cancel := context.WithTimeout(test, actor.Timeout)
			outcome, err := out.Transfer(ctx, endpoint.Outgoing{Tail: unanswered.Append(nil)})
			cancel()
			if err != nil {
				return err
			}
			if _, accepted := outcome.(amqp.Accepted); !accepted {
				return fmt.Errorf("%s got the outcome %+v", name, outcome)
			}
			onAccepted()
			unanswered = nil
		}
		return stopping.Err()
	}
}

func idOf(m *endpointtest.Message) string { return m.Properties.MessageID.(string) }

// record adds a delivery to the ledger. Workers record in another order than the leader sends, so an unflagged first
// delivery can come after its flagged repeat. The flags are therefore not checked here.
func record(to *ledger.Subscriber, id string) {
	to.Received(ledger.Delivery{ID: id, Redelivered: true})
}

// work records a delivery, and reports whether the job succeeds this time.
func (q *queue) work(id string) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	j := q.jobs[id]
	fails := j.failed < j.failures
	switch {
	case j.failures == always:
	case fails && q.address == orderedQueue:
		// With a window of 1, a group's jobs also succeed in order. With prefetch, they only arrive in order.
	case j.group != "":
		record(q.grouped, id)
	default:
		// An unselected job, or one that is not due, fails the ledger's check of the address.
		record(q.ungrouped, id)
	}
	if fails {
		j.failed++
		return false
	}
	if !j.finished {
		j.finished = true
		q.meter.add()
		// A worker can be faster than the publisher's outcome.
		if !j.accepted.IsZero() {
			q.longestWait = max(q.longestWait, time.Since(j.accepted)-j.delay)
		}
	}
	return true
}

// worker returns a role that works on the jobs of one colour, or on all if colour is empty.
func (q *queue) worker(colour string) role {
	attach := endpointtest.Queue(q.address)
	if colour != "" {
		attach = endpointtest.Selecting(attach, fmt.Sprintf("colour = '%s'", colour))
	}
	return consumer(attach, 20, func(m *endpointtest.Message) {
		if q.work(idOf(m)) {
			m.Settle(amqp.Accepted{})
		} else {
			m.Settle(amqp.Modified{DeliveryFailed: true})
		}
	})
}

// consumer returns a role that calls handle with each message of a link.
func consumer(attach amqp.Attach, prefetch int, handle func(*endpointtest.Message)) role {
	return func(stopping context.Context, c *endpointtest.Client) error {
		in, err := c.Receiver(stopping, attach, prefetch)
		if err != nil {
			return err
		}
		for {
			m, err := in.Receive(stopping)
			if err != nil {
				return err
			}
			handle(m)
		}
	}
}

// transactedWorker returns a role that accepts each job and publishes its result in one transaction. It rolls
// some back.
func (q *queue) transactedWorker(r *results, stream uint64) role {
	rng := testenv.Rand(stream)
	attempts := q.ledger.Publisher(fmt.Sprint("transactions-", stream), resultsQueue)
	attach := endpointtest.Selecting(endpointtest.Queue(q.address), fmt.Sprintf("colour <> '%s'", unselected))
	return func(stopping context.Context, c *endpointtest.Client) error {
		if err := c.AttachCoordinator(stopping); err != nil {
			return err
		}
		in, err := c.Receiver(stopping, attach, 5)
		if err != nil {
			return err
		}
		out, err := c.Sender(stopping, resultsQueue)
		if err != nil {
			return err
		}
		for {
			m, err := in.Receive(stopping)
			if err != nil {
				return err
			}
			if !q.work(idOf(m)) {
				m.Settle(amqp.Modified{DeliveryFailed: true})
				continue
			}
			txn, err := c.Declare(stopping)
			if err != nil {
				return err
			}
			n, id := attempts.Send()
			txn.Accept(m)
			if err := txn.Send(stopping, out, &amqp.Message{Properties: &amqp.Properties{MessageID: id}, Value: idOf(m)}); err != nil {
				attempts.Settle(n, ledger.Refused)
				return err
			}
			outcome, err := discharge(stopping, txn, rng.IntN(20) > 0)
			attempts.Settle(n, outcome)
			if err != nil {
				return err
			}
		}
	}
}

// discharge ends a transaction, and returns the outcome of what it has published.
func discharge(ctx context.Context, txn *endpointtest.Transaction, commit bool) (ledger.Outcome, error) {
	if !commit {
		return ledger.Refused, txn.Rollback(ctx)
	}
	switch err := txn.Commit(ctx); {
	case err == nil:
		return ledger.Accepted, nil
	case endpointtest.RolledBack(err):
		return ledger.Refused, nil
	default:
		return ledger.Unknown, err
	}
}

// checkFinished waits until all good jobs are acknowledged, and exactly the blockers remain. The publishers must
// have stopped.
func (q *queue) checkFinished(s *actor.Scenario) {
	s.T.Helper()
	var got admin.Subscription
	s.Eventually(func() bool {
		got = s.MustShow(s.Cluster.Nodes[0], q.address)
		return got.Acknowledged == q.good && got.Messages == q.blockers
	}, func() string {
		return fmt.Sprintf("%s has acknowledged %d of %d good jobs, dropped %d, and has %d messages for %d blockers: %s",
			q.address, got.Acknowledged, q.good, got.Dropped, got.Messages, q.blockers, why(s, q.address))
	})
	q.meter.checkSilence(s)
	q.mu.Lock()
	defer q.mu.Unlock()
	s.Step("%s: shard %d, %d blockers, longest wait %v", q.address, got.Shard, q.blockers, q.longestWait.Round(time.Millisecond))
	if q.longestWait > maxWait {
		s.T.Errorf("a good job waited %v in %s, want at most %v", q.longestWait, q.address, maxWait)
	}
}

// results consumes what the transacted workers publish. The ledger checks that those are exactly the commits.
type results struct {
	scenario *actor.Scenario
	record   *ledger.Subscriber
	meter    *meter
	byJob    map[string]string // the ID of each job's result
}

func newResults(s *actor.Scenario) *results {
	r := &results{
		scenario: s, record: s.Ledger.Subscriber(resultsQueue, resultsQueue), meter: &meter{name: resultsQueue}, byJob: map[string]string{},
	}
	r.record.MayRepeat()
	r.record.MayReorder()
	return r
}

func (r *results) consume(stopping context.Context, c *endpointtest.Client) error {
	return consumer(endpointtest.Queue(resultsQueue), 100, func(m *endpointtest.Message) {
		id, job := idOf(m), m.Value.(string)
		if earlier := r.byJob[job]; earlier != "" && earlier != id {
			r.scenario.T.Errorf("job %s was committed twice, with the results %s and %s", job, earlier, id)
		}
		r.byJob[job] = id
		record(r.record, id)
		r.meter.add()
		m.Settle(amqp.Accepted{})
	})(stopping, c)
}

func (r *results) checkFinished(s *actor.Scenario) {
	s.T.Helper()
	var missing, pending int
	s.Eventually(func() bool {
		missing, pending = s.Ledger.Outstanding(r.record)
		return missing+pending == 0
	}, func() string {
		return fmt.Sprintf("%d committed results are missing, and %d commits have no outcome", missing, pending)
	})
	got := s.MustShow(s.Cluster.Nodes[0], resultsQueue)
	s.Step("%s: shard %d, %d commits", resultsQueue, got.Shard, got.Enqueued)
}
