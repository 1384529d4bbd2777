package leader

import (
	"math"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A forecast has the backlog's rates and its next limit. Each leader starts its own measurements, which need no commands.
func TestForecastReportsRatesAndTheNextLimit(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		time.Sleep(10 * time.Second) // until after the first sample
		away, served := ts.subscribe("news", model.Limits{MaxMessages: 5000, MaxAgeMS: 3_600_000}),
			ts.subscribe("news", model.Limits{MaxMessages: 5000})
		if o := ts.stats(away).Forecast; o != nil {
			t.Errorf("got forecast %+v for a new subscription, want none", o)
		}
		c.attach(attachment{sub: served, gen: 1, credit: 1_000_000})
		flow := func(seconds, each int) {
			for range seconds {
				time.Sleep(time.Second)
				if each > 0 {
					p.publishN("news", bodySet{count: each, size: 100})
					c.accept(onLink{sub: served, gen: 1}, c.deliveries()...)
				}
				ts.wait()
			}
		}
		about := func(what string, got, want float64) {
			t.Helper()
			if math.Abs(got-want) > want/20 {
				t.Errorf("%s: got %.1f, want %.1f", what, got, want)
			}
		}
		for _, seconds := range []int{10, 90} {
			flow(seconds, 10)
			entries := ts.raft.count()
			s := ts.stats(away)
			if s.Forecast == nil || s.Forecast.Limit != "max-messages" ||
				!proto.Equal(s.Forecast.Out, &pb.Rate{}) || s.Forecast.WindowMs > 60_000 {
				t.Fatalf("after %d s: %+v", seconds, s.Forecast)
			}
			about("messages in", s.Forecast.In.Messages, 10)
			about("bytes in", s.Forecast.In.Bytes, 10*float64(shard.MessageBytes(100)))
			about("time remaining", float64(s.Forecast.TimeToLimitMs), float64(5000-s.Messages)*100)
			if o := ts.stats(served).Forecast; o == nil || o.Limit != "" {
				t.Errorf("got forecast %+v for a subscriber that keeps up, want no limit", o)
			} else {
				about("messages out", o.Out.Messages, 10)
			}
			if ts.raft.count() != entries {
				t.Error("reading the stats caused a command")
			}
		}
		flow(61, 0)
		if s := ts.stats(away); s.Forecast.In.Messages > 0 || s.Forecast.Limit != "max-age" ||
			s.Forecast.TimeToLimitMs+s.OldestAgeMs != 3_600_000 {
			t.Errorf("without publishes and with an oldest message of %d ms: got %+v, want max-age", s.OldestAgeMs, s.Forecast)
		}
		ts.restart()
		p = ts.reconnect(p)
		time.Sleep(5 * time.Second)
		p.publishN("news", bodySet{count: 4000, size: 10})
		if s := ts.stats(away); s.Forecast == nil || s.Forecast.WindowMs > 10_000 || s.Forecast.In.Messages < 400 || s.LimitDrops.Messages != 0 {
			t.Errorf("unexpected forecast from the next leader: %+v", s.Forecast)
		}
		p.publishN("news", bodySet{count: 1000, size: 10})
		if s := ts.stats(away); s.LimitDrops.Messages == 0 || s.LimitDrops.Bytes == 0 || s.LimitDrops.Messages != s.Dropped || s.LimitDropsSince == 0 {
			t.Errorf("%+v", s)
		}
	})
}

// A subscriber that keeps up but never settles one message is forecast to reach max-age.
func TestStuckMessageIsForecastToReachMaxAge(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		sub := ts.subscribe("news", model.Limits{MaxAgeMS: 3_600_000})
		c.attach(attachment{sub: sub, gen: 1, credit: 1_000_000})
		p.publish("news", "stuck")
		c.deliveries()
		for range 120 {
			time.Sleep(time.Second)
			p.publishN("news", bodySet{count: 10, size: 100})
			c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
			ts.wait()
		}
		s := ts.stats(sub)
		if s.Messages != 1 || s.Forecast == nil || s.Forecast.Out.Messages < 9 ||
			s.Forecast.Limit != "max-age" || s.Forecast.TimeToLimitMs+s.OldestAgeMs != 3_600_000 {
			t.Errorf("got %d messages, the oldest %d ms old, and forecast %+v", s.Messages, s.OldestAgeMs, s.Forecast)
		}
	})
}
