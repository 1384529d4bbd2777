package leader

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/metrics"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// metric sums the series of a metric. If value is not empty, it sums only those that have it as a label value.
func metric(t *testing.T, from prometheus.Gatherer, name, value string) float64 {
	t.Helper()
	families, err := from.Gather()
	if err != nil {
		t.Fatal(err)
	}
	sum, found := 0.0, false
	for _, f := range families {
		if f.GetName() != "posthouse_leader_"+name {
			continue
		}
		for _, m := range f.GetMetric() {
			is := value == ""
			for _, l := range m.GetLabel() {
				is = is || l.GetValue() == value
			}
			if is {
				found = true
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue() + m.GetHistogram().GetSampleSum()
			}
		}
	}
	if !found {
		t.Fatalf("no metric %s{%s}", name, value)
	}
	return sum
}

func TestMetricsFollowTheLeaderAndAreUnregisteredOnClose(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 2, MaxInFlight: 5})
		ts.subscribe("full", model.Limits{MaxMessages: 1, Overflow: model.OverflowReject})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 3})
		ts.raft.set(func(f *fakeRaft) { f.hold = true })
		p.publishN("news", bodySet{count: 7, size: 10})
		time.Sleep(2 * time.Second)
		ts.raft.release()
		p.publish("full", "1", "2")
		p.publish("nobody", "3")
		p.send(&rpc.PublishBatch{Items: []rpc.PublishItem{{StreamSeq: 11, Canceled: true}}})
		d := wantSeqs(t, c, "3 4 5")
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d[1])
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 4})
		time.Sleep(2 * loop.TickInterval)
		for _, x := range []struct {
			name, value string
			want        float64
		}{
			{"publishes_total", "stored", 8}, {"publishes_total", "refused", 1},
			{"publishes_total", "unmatched", 1}, {"publishes_total", "canceled", 1},
			{"deliveries_total", "", 4}, {"redeliveries_total", "", 1}, {"outcomes_total", "released", 1},
			{"outcomes_total", "accepted", 1},
			{"dropped_total", "max-messages", 2}, {"backlog_messages", "", 5}, {"attached", "", 1},
			{"in_flight", "", 2}, {"leading", "", 1}, {"batch_seconds", "", 2}, {"faults_total", "", 0},
		} {
			if got := metric(t, registry, x.name, x.value); got != x.want {
				t.Errorf("%s{%s} = %v, want %v", x.name, x.value, got, x.want)
			}
		}
		for name, want := range map[string]float64{"backlog_messages": 4, "limit_messages": 2, "dropped_messages_total": 2} {
			if got := metric(t, registry, "subscription_"+name, "s1"); got != want {
				t.Errorf("subscription_%s = %v, want %v", name, got, want)
			}
		}
		ts.depose()
		if got := metric(t, registry, "backlog_messages", ""); got != 0 {
			t.Errorf("a follower reports a backlog of %v, want 0", got)
		}
	})
	if families, err := registry.Gather(); err != nil || len(families) > 0 {
		t.Errorf("%d metrics are registered after Close, error %v", len(families), err)
	}
}

func TestAckSecondsMeasuresOnlyAcceptedDeliveries(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxInFlight: 5})
		c := ts.connect("r1", 1)
		c.publish("news", "1", "2")
		time.Sleep(time.Second) // in the backlog
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		d := wantSeqs(t, c, "1 2")
		time.Sleep(1500 * time.Millisecond)
		c.outcome(onLink{sub: sub, gen: 1}, rpc.Released, 0, d[1])
		c.accept(onLink{sub: sub, gen: 1}, d[0])
		c.accept(onLink{sub: sub, gen: 1}, d[0]) // a repeat
		if got := metric(t, registry, "ack_seconds", ""); got != 1.5 {
			t.Errorf("the sum of ack_seconds is %v, want 1.5", got)
		}
	})
}

// Alerts and autoscalers need every backlog that is not empty. Beyond the bound, the fullest have series.
func TestG18EveryBacklogHasASeriesUpToTheBound(t *testing.T) {
	registry := prometheus.NewRegistry()
	configure := func(c *Config) { c.Registerer, c.MaxSeries = registry, 150 }
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		for range metrics.IdleSeries {
			ts.subscribe("idle", model.Limits{})
		}
		for range 150 {
			ts.subscribe("busy", model.Limits{MaxMessages: 1000, MaxAgeMS: 3_600_000})
		}
		ts.subscribe("small", model.Limits{MaxMessages: 2})
		p := ts.connect("r1", 1)
		p.publish("busy", "1")
		time.Sleep(10 * time.Minute)
		wantMetric(t, registry, "subscription_backlog_messages", "busy", 150)
		wantMetric(t, registry, "subscription_oldest_message_age_seconds", "busy", 150*600)
		wantMetric(t, registry, "omitted_subscriptions", "", 0)

		p.publish("small", "1")
		time.Sleep(time.Second)
		wantMetric(t, registry, "subscription_backlog_messages", "small", 1)
		wantMetric(t, registry, "subscription_backlog_messages", "busy", 149)
		if n := ts.leader.OmittedBacklogs(); n != 1 {
			t.Errorf("the status would warn of %d backlogs, want 1", n)
		}
		wantMetric(t, registry, "omitted_subscriptions", "", 1)
	})
}

// Idle subscriptions have series while the shard has few, and the counters that alerts use exist before they increase.
func TestIdleSubscriptionsHaveSeries(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		for range metrics.IdleSeries {
			ts.subscribe("idle", model.Limits{MaxMessages: 1})
		}
		wantMetric(t, registry, "subscription_limit_messages", "idle", float64(metrics.IdleSeries))
		wantMetric(t, registry, "subscription_oldest_message_age_seconds", "idle", 0)
		wantMetric(t, registry, "omitted_subscriptions", "", 0)
		wantMetric(t, registry, "dropped_total", "max-age", 0)
		wantMetric(t, registry, "dead_letters_total", "rejected", 0)

		ts.subscribe("idle", model.Limits{MaxMessages: 1})
		wantMetric(t, registry, "subscription_limit_messages", "idle", float64(metrics.IdleSeries))
		wantMetric(t, registry, "omitted_subscriptions", "", 0)
	})
}

// A subscription with an old message and one that has just lost messages get series, although many others are fuller,
// pin more disk space, and have lost messages earlier.
func TestOldAndLosingSubscriptionsHaveSeries(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		for range metrics.IdleSeries {
			ts.subscribe("busy", model.Limits{MaxMessages: 5})
		}
		ts.subscribe("old", model.Limits{MaxMessages: 1000})
		ts.subscribe("losing", model.Limits{MaxMessages: 1000, MaxAgeMS: 1000})
		p := ts.connect("r1", 1)
		p.publish("old", "1")
		p.publish("losing", "1")
		time.Sleep(time.Minute)
		p.publishN("busy", bodySet{count: 6, size: 100})
		time.Sleep(time.Minute)
		wantMetric(t, registry, "subscription_oldest_message_age_seconds", "old", 120)

		p.publish("losing", "2")
		time.Sleep(time.Minute)
		wantMetric(t, registry, "subscription_oldest_message_age_seconds", "old", 180)
		wantMetric(t, registry, "subscription_dropped_messages_total", "max-age", 2)
		noticed := float64(clustertime.WallNow(ts.raft)) / 1000
		wantMetric(t, registry, "subscription_last_limit_drop_timestamp_seconds", "losing", noticed)
		time.Sleep(time.Minute)
		wantMetric(t, registry, "subscription_last_limit_drop_timestamp_seconds", "losing", noticed)
	})
}

// The age follows the oldest message as the subscriber acknowledges.
func TestAgeMetricFollowsTheOldestMessage(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, MaxInFlight: 5})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 2})
		for _, body := range []string{"1", "2"} {
			p.publish("news", body)
			time.Sleep(10 * time.Second)
		}
		for i, d := range wantSeqs(t, c, "1 2") {
			wantMetric(t, registry, "subscription_oldest_message_age_seconds", "news", float64(20-9*i))
			c.accept(onLink{sub: sub, gen: 1}, d)
			time.Sleep(time.Second)
		}
		wantMetric(t, registry, "subscription_oldest_message_age_seconds", "news", 0)
	})
}

// wantMetric checks the result of metric, to within 0.5.
func wantMetric(t *testing.T, from prometheus.Gatherer, name, value string, want float64) {
	t.Helper()
	if got := metric(t, from, name, value); math.Abs(got-want) > 0.5 {
		t.Errorf("%s{%s} = %v, want %v", name, value, got, want)
	}
}

// Validate names every invalid field.
func TestInvalidConfigIsRefusedWithEveryProblemNamed(t *testing.T) {
	err := Config{Shard: 0, CommandBytes: -1, StreamIdleTimeout: -1}.Validate()
	want := "Shard 0 is the meta group\nMachine is required\nRaft is required\nServe is required\n" +
		"a size is negative\na duration is negative"
	if fmt.Sprint(err) != want {
		t.Fatalf("%v", err)
	}
	if _, err := New(Config{}); err == nil {
		t.Fatal("New accepted an empty Config")
	}
}

// The messages that a suspended subscription has skipped are counted once when it resumes.
func TestSkippedMessagesAreCountedOnce(t *testing.T) {
	registry := prometheus.NewRegistry()
	withShard(t, func(c *Config) { c.Registerer = registry }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowSuspend})
		ts.connect("r1", 1).publishN("news", bodySet{count: 8, size: 10})
		ts.setLimits(sub, model.Limits{MaxMessages: 100})
		if got := metric(t, registry, "dropped_total", "suspended"); got != 3 {
			t.Errorf("dropped_total{suspended} = %v, want 3", got)
		}
	})
}
