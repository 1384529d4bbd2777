package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/leader/limiter"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// withTTL returns an encoded message with the given TTL, or without one if it is 0.
func withTTL(ttl time.Duration) string {
	m := amqp.Message{Header: &amqp.Header{Durable: true, Priority: 4}, Value: "x"}
	if ttl > 0 {
		m.Header.TTL = amqp.Some(uint32(ttl.Milliseconds()))
	}
	return string(m.Append(nil))
}

// Without publishers or consumers, expired messages are dropped from the oldest on, up to the first that has not
// expired.
func TestTTLWithoutTraffic(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} { // with and without the cache
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub, same := ts.subscribe("news", model.Limits{}), ts.subscribe("news", model.Limits{})
			p := ts.connect("r1", 1)
			p.publish("news", withTTL(10*time.Second), withTTL(10*time.Second), withTTL(5*time.Second),
				withTTL(time.Minute), withTTL(time.Second), withTTL(0))
			time.Sleep(9 * time.Second)
			ts.wait()
			ts.wantPending(sub, span(1, 6)) // 3 and 5 have expired but are not at the front
			time.Sleep(1100 * time.Millisecond)
			ts.wait()
			ts.wantPending(sub, span(4, 6))
			time.Sleep(50 * time.Second)
			ts.wait()
			ts.wantPending(sub, span(6, 6))
			ts.wantPending(same, span(6, 6))
			if got := ts.dropCauses(sub); got != "expired:5" {
				t.Fatalf("unexpected drops: %s", got)
			}
			if cur := ts.cursor(sub); cur.Gap.Messages != 5 {
				t.Fatalf("got gap %+v, want 5 messages", cur.Gap)
			}
			time.Sleep(time.Minute)
			ts.wait()
			if st, _ := ts.machine.FindTopic(shard.Unfiltered("news")); st.Stored.Messages != 1 {
				t.Fatalf("%v is stored, want one message", st.Stored)
			}
			entries := ts.raft.count()
			time.Sleep(time.Hour)
			ts.wait()
			if n := ts.raft.count() - entries; n > 1 { // an idle stream may be deleted
				t.Fatalf("got %d commands while idle", n)
			}
			p = ts.connect("r2", 1) // it expires behind a message without TTL, and later reaches the front
			p.publish("news", withTTL(time.Second))
			time.Sleep(time.Minute)
			ts.wait()
			ts.wantPending(sub, span(6, 7))
			p.attach(sub, 1, 1)
			p.accept(sub, 1, wantSeqs(t, p, "6")...)
			time.Sleep(1100 * time.Millisecond)
			ts.wait()
			ts.wantPending(sub, nil)
			ts.wantPending(same, span(6, 7))
		})
	}
}

// Setting the group's clock back delays the drop.
func TestTTLUsesGroupClock(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publish("news", withTTL(10*time.Second))
		ts.raft.set(func(f *fakeRaft) { f.skew = -20_000 })
		time.Sleep(15 * time.Second)
		ts.wait()
		ts.wantPending(sub, span(1, 1))
		c.attach(sub, 1, 1)
		d := wantSeqs(t, c, "1")
		c.outcome(sub, 1, rpc.Released, 0, d...)
		time.Sleep(16 * time.Second)
		ts.wait()
		ts.wantPending(sub, nil)
	})
}

// An expired message is never dispatched, wherever it lies in the backlog.
func TestDispatchDropsExpired(t *testing.T) {
	for _, cacheBytes := range []int64{16 << 20, 1} {
		withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
			sub := ts.subscribe("news", model.Limits{})
			p, c := ts.connect("r1", 1), ts.connect("r2", 1)
			c.attach(sub, 1, 0)
			p.publish("news", withTTL(0), withTTL(time.Second), withTTL(time.Second), withTTL(time.Hour), withTTL(time.Second), withTTL(0))
			time.Sleep(time.Minute)
			c.receive()
			ts.wantPending(sub, span(1, 6))
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
			d := wantSeqs(t, c, "1 4 6")
			if d[0].AgeMS != 0 || d[1].AgeMS != 60_000 || d[2].AgeMS != 0 {
				t.Fatalf("got ages %d, %d and %d ms, want 0, 60000 and 0", d[0].AgeMS, d[1].AgeMS, d[2].AgeMS)
			}
			// Only the last message waits for the drops, in order to report them.
			if g := d[2].Gap; g == nil || g.Messages != 3 || g.Causes[model.CauseExpired] != 3 {
				t.Fatalf("unexpected gap %+v after the expired messages", g)
			}
			c.accept(sub, 1, d...)
			ts.wantPending(sub, nil)
			if got := ts.dropCauses(sub); got != "expired:3" {
				t.Fatalf("unexpected drops: %s", got)
			}
			// A drain completes once the expired messages are dropped.
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 3})
			p.publish("news", withTTL(time.Second))
			time.Sleep(time.Minute)
			c.receive()
			c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 5, Drain: true})
			c.want("drained 1.1 limit 5")
		})
	}
}

// A message that expires in flight can still be acknowledged, and is dropped if it is returned.
func TestExpiredInFlightStays(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 3)
		p.publish("news", withTTL(time.Second), withTTL(time.Second), withTTL(time.Second), withTTL(time.Second), withTTL(0))
		d := wantSeqs(t, c, "1 2 3")
		time.Sleep(time.Minute)
		ts.wait()
		ts.wantPending(sub, []uint64{1, 2, 3, 5}) // 4 was the oldest message not in flight
		c.accept(sub, 1, d[0])
		c.outcome(sub, 1, rpc.Released, 0, d[1])
		c.outcome(sub, 1, rpc.Modified, rpc.FlagFailed, d[2])
		c.receive()
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 10})
		wantSeqs(t, c, "5")
		ts.wantPending(sub, []uint64{5})
		if cur := ts.cursor(sub); cur.Acked.Messages != 1 || ts.dropCauses(sub) != "expired:3" {
			t.Fatalf("acknowledged %v and dropped %s, want 1 and expired:3", cur.Acked, ts.dropCauses(sub))
		}
	})
}

// An expired message that is released is dropped even if the link has no credit.
func TestExpiredReleasedWithoutCredit(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 2)
		p.publish("news", withTTL(time.Second), withTTL(time.Second))
		d := wantSeqs(t, c, "1 2")
		time.Sleep(time.Minute)
		c.outcome(sub, 1, rpc.Released, 0, d[0])
		time.Sleep(2 * time.Second)
		ts.wait()
		ts.wantPending(sub, span(2, 2))
		c.send(&pb.Detach{Sub: sub, Gen: 1})
		time.Sleep(2 * time.Second)
		ts.wait()
		ts.wantPending(sub, nil)
	})
}

// A new leader enforces TTLs, and spares the messages that a router holds.
func TestTTLAfterALeaderChange(t *testing.T) {
	for name, change := range map[string]func(*testShard){"same replica": func(ts *testShard) { ts.depose(); ts.elect() },
		"another": (*testShard).restart} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				held, away := ts.subscribe("news", model.Limits{MaxInFlight: 2}), ts.subscribe("news", model.Limits{})
				p, c := ts.connect("r1", 1), ts.connect("r2", 1)
				c.attach(held, 1, 2)
				p.publish("news", withTTL(10*time.Second), withTTL(10*time.Second), withTTL(10*time.Second), withTTL(time.Hour))
				d := wantSeqs(t, c, "1 2")
				change(ts)
				time.Sleep(9 * time.Second)
				ts.wait()
				ts.wantPending(away, span(1, 4))
				change(ts)
				time.Sleep(2 * time.Second)
				ts.wait()
				ts.wantPending(away, span(4, 4))
				ts.wantPending(held, span(1, 4)) // its router may still reattach
				c = ts.reconnect(c)
				c.attach(held, 1, 0, &pb.UnackedDelivery{Seq: 1}, &pb.UnackedDelivery{Seq: 2})
				time.Sleep(3 * time.Second)
				ts.wait()
				ts.wantPending(held, []uint64{1, 2, 4})
				c.accept(held, 1, d...)
				ts.wantPending(held, span(4, 4))
				if got := ts.dropCauses(held) + " " + ts.dropCauses(away); got != "expired:1 expired:3" {
					t.Fatalf("unexpected drops: %s", got)
				}
			})
		})
	}
}

// Expired messages that an absent router may hold are dropped after limiter.ReattachGrace, as possibly processed. That holds
// even if the same replica knew in an earlier epoch that they were in flight.
func TestTTLWithAbsentRouter(t *testing.T) {
	for name, change := range map[string]func(*testShard){"same replica": func(ts *testShard) { ts.depose(); ts.elect() },
		"another": (*testShard).restart} {
		t.Run(name, func(t *testing.T) {
			withShard(t, nil, func(t *testing.T, ts *testShard) {
				sub := ts.subscribe("news", model.Limits{})
				p, c := ts.connect("r1", 1), ts.connect("r2", 1)
				c.attach(sub, 1, 2)
				p.publish("news", withTTL(time.Second), withTTL(time.Second))
				wantSeqs(t, c, "1 2")
				time.Sleep(10 * time.Second)
				ts.wait()
				ts.wantPending(sub, span(1, 2))
				change(ts)
				time.Sleep(limiter.ReattachGrace + 3*time.Second)
				ts.wait()
				ts.wantPending(sub, nil)
				if got := ts.dropCauses(sub); got != "limit-in-flight:2" {
					t.Fatalf("unexpected drops: %s", got)
				}
			})
		})
	}
}

// More messages expire than one scan examines.
func TestManyExpireAtOnce(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 1 }, func(t *testing.T, ts *testShard) {
		sub, attached := ts.subscribe("news", model.Limits{}), ts.subscribe("news", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		for range 10 {
			var list []string
			for range 1000 {
				list = append(list, withTTL(time.Second))
			}
			p.publish("news", list...)
		}
		p.publish("news", withTTL(0))
		time.Sleep(time.Second)
		c.attach(attached, 1, 1)
		wantSeqs(t, c, "10001")
		time.Sleep(2 * time.Second)
		ts.wait()
		ts.wantPending(sub, span(10_001, 10_001))
		if got := ts.dropCauses(sub) + " " + ts.dropCauses(attached); got != "expired:10000 expired:10000" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}
