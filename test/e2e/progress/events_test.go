//go:build e2e

package progress

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/harness/ledger"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	lossyWindow     = 5
	recoveredWindow = 20
)

// events is a topic with one publisher and three exclusive subscriptions.
type events struct {
	record    *ledger.Publisher
	test      context.Context
	audit     *audit
	lossy     *lossy
	recovered *lossy
}

func newEvents(s *actor.Scenario) *events {
	e := &events{
		test:      s.T.Context(),
		audit:     &audit{record: s.Ledger.Subscriber("audit", eventsTopic), meter: &meter{name: "audit"}, deliveries: map[uint64]int{}},
		lossy:     &lossy{name: "lossy", window: lossyWindow, work: 15 * time.Millisecond, pauseEvery: 100},
		recovered: &lossy{name: "recovered", window: recoveredWindow, pauseEvery: 1000},
	}
	for _, l := range []*lossy{e.lossy, e.recovered} {
		l.scenario = s
		l.meter = &meter{name: l.name}
		l.received = map[uint64]string{}
	}
	e.audit.record.MayRepeat()
	e.record = s.Ledger.Publisher("events", eventsTopic)
	return e
}

func (e *events) publisher() role {
	return producer(e.test, "events", eventsTopic, 5*time.Millisecond, func() (*amqp.Message, func()) {
		n, id := e.record.Send()
		m := &amqp.Message{Properties: &amqp.Properties{MessageID: id}, Data: [][]byte{make([]byte, 200)}}
		return m, func() { e.record.Settle(n, ledger.Accepted) }
	})
}

func (e *events) checkFinished(s *actor.Scenario, kills int) {
	s.T.Helper()
	s.Eventually(func() bool { return s.MustShow(s.Cluster.Nodes[0], "recovered").Kept.Messages == 0 },
		func() string { return "some drops are not redelivered: " + why(s, "recovered") })
	for _, name := range []string{"audit", "lossy", "recovered"} {
		s.Eventually(func() bool { return s.MustShow(s.Cluster.Nodes[0], name).Messages == 0 },
			func() string { return name + " still has a backlog: " + why(s, name) })
	}
	accepted := uint64(e.record.Counts()[ledger.Accepted])
	e.lossy.checkSums(s, accepted, kills)
	e.recovered.checkSums(s, accepted, kills)
	e.recovered.checkRecovery(s, accepted)

	e.audit.mu.Lock()
	defer e.audit.mu.Unlock()
	// A copy has a sequence number of its own.
	if got := uint64(len(e.audit.sequences)); got != accepted {
		s.T.Errorf("audit has received %d sequence numbers for %d accepted messages", got, accepted)
	}
}

func sequenceOf(m *endpointtest.Message) uint64 {
	annotation, _ := m.MessageAnnotations.Get("x-opt-posthouse-sequence")
	return annotation.(uint64)
}

func subscription(name string) amqp.Attach {
	return amqp.Attach{
		Name:       name,
		Source:     &amqp.Source{Address: eventsTopic, Durable: amqp.DurabilityUnsettledState, ExpiryPolicy: amqp.ExpireNever},
		Properties: map[amqp.Symbol]any{plainamqp.PropSubscription: name},
	}
}

// audit is a subscriber that is rewound into the retained history.
type audit struct {
	record *ledger.Subscriber
	meter  *meter

	mu         sync.Mutex
	sequences  []uint64       // of all messages so far, in order
	deliveries map[uint64]int // by sequence number
	replay     map[uint64]int // the messages that the last seek must repeat, with their deliveries before it
}

func (a *audit) consume(stopping context.Context, c *endpointtest.Client) error {
	return consumer(subscription("audit"), 100, func(m *endpointtest.Message) {
		sequence := sequenceOf(m)
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.deliveries[sequence] == 0 {
			a.sequences = append(a.sequences, sequence)
			a.meter.add()
		}
		a.deliveries[sequence]++
		record(a.record, idOf(m))
		m.Settle(amqp.Accepted{})
	})(stopping, c)
}

// rewind seeks back by a number of messages.
func (a *audit) rewind(s *actor.Scenario, n *cluster.Node, messages int) {
	s.T.Helper()
	a.mu.Lock()
	repeated := a.sequences[max(0, len(a.sequences)-messages):]
	a.replay = map[uint64]int{}
	for _, sequence := range repeated {
		a.replay[sequence] = a.deliveries[sequence]
	}
	request := admin.SeekRequest{SubscriptionRef: admin.SubscriptionRef{Name: "audit"}, To: fmt.Sprint(slices.Min(repeated))}
	a.mu.Unlock()
	var err error
	s.Eventually(func() bool {
		_, err = n.API().Seek(s.T.Context(), request)
		return err == nil
	}, func() string { return fmt.Sprintf("seek audit to %s: %v", request.To, err) })
}

// awaitReplay waits until every message from the position of the last seek has come again.
func (a *audit) awaitReplay(s *actor.Scenario) {
	s.T.Helper()
	missing := 0
	s.Eventually(func() bool {
		a.mu.Lock()
		defer a.mu.Unlock()
		missing = 0
		for sequence, before := range a.replay {
			if a.deliveries[sequence] == before {
				missing++
			}
		}
		return missing == 0
	}, func() string { return fmt.Sprintf("the seek did not repeat %d messages: %s", missing, why(s, "audit")) })
}

// lossy is a subscriber that is too slow for its max-messages. It counts gaps as "Gaps" in concepts/limits.md tells.
type lossy struct {
	name       string
	window     int
	work       time.Duration // for each message
	pauseEvery int           // messages
	scenario   *actor.Scenario
	meter      *meter

	mu       sync.Mutex
	received map[uint64]string // the IDs, by sequence number
	copies   int               // deliveries of redelivered messages
	reported uint64            // the sum of all reports, without what a new link has repeated
	highest  uint64            // the highest total so far
}

func (l *lossy) consume(stopping context.Context, c *endpointtest.Client) error {
	firstReport := true
	return consumer(subscription(l.name), l.window, func(m *endpointtest.Message) {
		time.Sleep(l.work)
		if count, _ := l.meter.read(); count%l.pauseEvery == 0 {
			// On a busy machine the publisher is slow too, and only a longer pause makes the backlog overflow.
			time.Sleep(2 * time.Second)
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.received[sequenceOf(m)] = idOf(m)
		if _, ok := m.MessageAnnotations.Get("x-opt-posthouse-copy-of"); ok {
			l.copies++
		}
		l.meter.add()
		if gap, ok := m.MessageAnnotations.Get(plainamqp.AnnotationGap); ok {
			l.onGap(gap.(amqp.Map), firstReport)
			firstReport = false
		}
		m.Settle(amqp.Accepted{})
	})(stopping, c)
}

func (l *lossy) onGap(gap amqp.Map, firstOfLink bool) {
	number := func(key string) uint64 {
		value, _ := gap.Get(key)
		return value.(uint64)
	}
	messages, total := number("messages"), number("total")
	before := total - messages
	switch {
	case before > l.highest:
		l.scenario.T.Errorf("drops were never reported: the total was %d, and the next gap is %v", l.highest, gap)
	case before < l.highest && !firstOfLink:
		l.scenario.T.Errorf("a link reported drops twice: the total was %d, and the next gap is %v", l.highest, gap)
	case before < l.highest:
		// A new link repeats what was not acknowledged.
		messages -= min(messages, l.highest-before)
	}
	l.reported += messages
	l.highest = max(l.highest, total)
}

// checkSums compares the distinct messages received, plus those reported, with those accepted or redelivered.
func (l *lossy) checkSums(s *actor.Scenario, accepted uint64, kills int) {
	s.T.Helper()
	got := s.MustShow(s.Cluster.Nodes[0], l.name)
	l.mu.Lock()
	defer l.mu.Unlock()
	received := uint64(len(l.received))
	s.Step("%s: %d accepted, %d redelivered, %d received, %d reported; dropped by cause: %v",
		l.name, accepted, got.Redelivered, received, l.reported, got.Causes)
	if got.Redelivered == 0 && l.copies > 0 {
		s.T.Errorf("%s has received %d copies that were for another subscription", l.name, l.copies)
	}
	if got.Causes["disk"] > 0 {
		s.T.Errorf("a short disk has limited the backlog of %s", l.name)
	}
	accepted += got.Redelivered // a copy is a new message
	if l.reported == 0 || l.reported != got.Dropped || got.Acknowledged+l.reported != accepted {
		s.T.Errorf("%s reported %d drops, but of %d accepted messages it has acknowledged %d and dropped %d",
			l.name, l.reported, accepted, got.Acknowledged, got.Dropped)
	}
	// A message counts twice if it was received, but returned and was dropped. Each kill can do that to one window,
	// twice: when the node dies, and when the edge or the leadership moves back to it.
	// A message that was dropped in flight also counts twice.
	overlap := uint64(2*kills*l.window) + got.Causes["limit-in-flight"]
	if sum := received + l.reported; sum < accepted || sum > accepted+overlap {
		s.T.Errorf("%s: %d received and %d reported, want a sum of %d, or up to %d more", l.name, received, l.reported, accepted, overlap)
	}
}
