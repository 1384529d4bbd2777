//go:build e2e

package progress

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/actor"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	readingsTopic = "work.readings" // in the shard whose leader is killed most often
	dashboardName = "dashboard"
	sensors       = 30
	readingWindow = 10
)

// dashboard is a slow subscriber with last-value, and its publisher. The values of all sensors come from one counter.
type dashboard struct {
	scenario *actor.Scenario
	meter    *meter

	mu        sync.Mutex
	count     uint64            // of published messages
	published map[string]uint64 // the last value of each sensor
	seen      map[string]uint64
	accepted  map[string]uint64
}

func newDashboard(s *actor.Scenario) *dashboard {
	s.Create(s.Cluster.Nodes[0], dashboardName, readingsTopic, model.Limits{LastValue: model.On, MaxInFlight: readingWindow})
	return &dashboard{
		scenario: s, meter: &meter{name: dashboardName},
		published: map[string]uint64{}, seen: map[string]uint64{}, accepted: map[string]uint64{},
	}
}

func (d *dashboard) publisher() role {
	rng := testenv.Rand(70)
	return producer(d.scenario.T.Context(), "readings", readingsTopic, 5*time.Millisecond, func() (*amqp.Message, func()) {
		d.mu.Lock()
		defer d.mu.Unlock()
		sensor := fmt.Sprint("sensor-", rng.IntN(sensors))
		d.count++
		d.published[sensor] = d.count
		return &amqp.Message{
			Properties:            &amqp.Properties{MessageID: fmt.Sprint("reading-", d.count), Subject: sensor},
			ApplicationProperties: amqp.Map{{Key: "last_value_key", Value: sensor}},
			Value:                 d.count,
		}, func() {}
	})
}

// consumer returns a role that fails some deliveries, whose successors may be in its prefetch already.
func (d *dashboard) consumer() role {
	rng := testenv.Rand(71)
	attach := subscription(dashboardName)
	attach.Source.Address = readingsTopic
	return consumer(attach, readingWindow, func(m *endpointtest.Message) {
		time.Sleep(20 * time.Millisecond)
		d.mu.Lock()
		defer d.mu.Unlock()
		sensor, value := m.Properties.Subject, m.Value.(uint64)
		if value < d.seen[sensor] {
			d.scenario.T.Errorf("%s: the older value %d has followed %d", sensor, value, d.seen[sensor])
		}
		d.seen[sensor] = value
		if rng.IntN(20) == 0 {
			m.Settle(amqp.Modified{DeliveryFailed: true})
			return
		}
		d.accepted[sensor] = value
		d.meter.add()
		m.Settle(amqp.Accepted{})
	})
}

// checkFinished checks that the newest value of each sensor has arrived. The publisher must have stopped.
func (d *dashboard) checkFinished(s *actor.Scenario) {
	s.T.Helper()
	s.Eventually(func() bool { return s.MustShow(s.Cluster.Nodes[0], dashboardName).Messages == 0 },
		func() string { return "the dashboard still has a backlog: " + why(s, dashboardName) })
	got := s.MustShow(s.Cluster.Nodes[0], dashboardName)
	d.mu.Lock()
	defer d.mu.Unlock()
	s.Step("dashboard: %d published, %d acknowledged, %d superseded", d.count, got.Acknowledged, got.Superseded)
	if !maps.Equal(d.accepted, d.published) {
		s.T.Errorf("the dashboard has the values %v, want %v", d.accepted, d.published)
	}
	if got.Superseded == 0 || got.Acknowledged+got.Superseded != d.count {
		s.T.Errorf("of %d readings, %d are acknowledged and %d superseded; dropped: %v", d.count, got.Acknowledged, got.Superseded, got.Causes)
	}
}
