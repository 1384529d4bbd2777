package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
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
func TestExpiredMessagesAreDroppedFromTheFrontWhileIdle(t *testing.T) {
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
			if st, _ := ts.machine.FindFeed(shard.Unfiltered("news")); st.Stored.Messages != 1 {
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
			p.attach(attachment{sub: sub, gen: 1, credit: 1})
			p.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, p, "6")...)
			time.Sleep(1100 * time.Millisecond)
			ts.wait()
			ts.wantPending(sub, nil)
			ts.wantPending(same, span(6, 7))
		})
	}
}

// More messages expire than one scan examines.
func TestExpiryDropsMoreMessagesThanOneScanExamines(t *testing.T) {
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
		c.attach(attachment{sub: attached, gen: 1, credit: 1})
		wantSeqs(t, c, "10001")
		time.Sleep(2 * time.Second)
		ts.wait()
		ts.wantPending(sub, span(10_001, 10_001))
		if got := ts.dropCauses(sub) + " " + ts.dropCauses(attached); got != "expired:10000 expired:10000" {
			t.Fatalf("unexpected drops: %s", got)
		}
	})
}
