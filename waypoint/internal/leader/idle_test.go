package leader

import (
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// checkActiveCursors is the default Config.TestHook. It fails the test if periodic work would miss a cursor that has entries.
func (ts *testShard) checkActiveCursors(step string) {
	ts.mu.Lock()
	s := ts.server
	ts.mu.Unlock()
	if step != "loop" || s == nil {
		return
	}
	d := s.state.dispatcher
	if len(d.cursors) > 100 {
		return // the tests of scale would take too long
	}
	for _, c := range d.cursors {
		if _, isActive := d.active[c]; !isActive && c.core.Len() > 0 {
			ts.t.Errorf("subscription %d has %d entries, but is not active", c.sub, c.core.Len())
		}
	}
}

func TestIdleCursorIsLeftAloneUntilAMessageStallsIt(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		wantActive := func(want int) {
			ts.sleep(2 * stallInterval)
			ts.onLoop(func(s *leaderState) {
				if got := len(s.dispatcher.active); got != want {
					t.Errorf("%d cursors are active, want %d", got, want)
				}
			})
			ts.wait()
		}
		const noCredit = 0
		router := ts.connect("r1", 1)
		router.attach(attachment{sub: ts.subscribe("news", model.Limits{}), gen: 1, credit: noCredit})
		router.attach(attachment{sub: ts.subscribe("sport", model.Limits{}), gen: 1, credit: noCredit})
		wantActive(0)

		router.publish("news", "1")
		wantMetric(t, registry, "blocked_subscriptions", rpc.StallNoConsumer, 0)
		wantActive(1)
		wantMetric(t, registry, "blocked_subscriptions", rpc.StallConsumerBusy, 1)
	})
}

func TestScrapeCountsTheSubscriptionsThatItSkips(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		const idle = 3 * metrics.IdleSeries
		for range idle {
			ts.subscribe("idle", model.Limits{})
		}
		ts.pause(ts.subs, rpc.UntilResumed)
		ts.subscribe("news", model.Limits{})
		wantMetric(t, registry, "blocked_subscriptions", rpc.StallNoMessagesYet, float64(idle+1))
		wantMetric(t, registry, "blocked_subscriptions", rpc.StallPaused, 1)
		wantMetric(t, registry, "omitted_subscriptions", "", 0)

		ts.connect("r1", 1).publish("news", "1")
		wantMetric(t, registry, "subscription_backlog_messages", "news", 1)
	})
}
