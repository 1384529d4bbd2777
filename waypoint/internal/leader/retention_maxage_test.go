package leader

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// slowClock has everything that a leader bounds by its clock take long: each look at it is that much later than the one before.
func slowClock(each time.Duration) func(*Config) {
	var calls atomic.Int64
	begin := time.Now()
	return func(c *Config) { c.Clock = func() time.Time { return begin.Add(time.Duration(calls.Add(1)) * each) } }
}

// TestG06MaxAgeScanIsFair has 2000 subscriptions on a topic whose messages come to max-age all the time, on a machine that
// gets through some fifty in a turn. Each has its turn, and what has expired by itself elsewhere does not wait for them.
func TestG06MaxAgeScanIsFair(t *testing.T) {
	const all, expiring = 2000, 200
	withShard(t, slowClock(200*time.Microsecond), func(t *testing.T, ts *testShard) {
		var q rpc.UpdateCursorsRequest
		for i := range uint64(all) {
			q.Start = append(q.Start, rpc.StartCursor{Sub: i + 1, Address: "news", Owner: "me", Name: fmt.Sprint("s", i+1), Limits: model.Limits{MaxAgeMS: 1000}})
		}
		for i := range uint64(expiring) {
			q.Start = append(q.Start, rpc.StartCursor{Sub: all + i + 1, Address: fmt.Sprint("live", i%20), Owner: "me", Name: fmt.Sprint("l", i+1)})
		}
		ts.request(rpc.OpCursors, q, nil)
		p := ts.connect("r1", 1)
		for i := range 20 {
			p.publish(fmt.Sprint("live", i), withTTL(6*time.Second))
		}
		published := uint64(0)
		publish := func(until time.Duration) {
			for range until / (20 * time.Millisecond) {
				time.Sleep(20 * time.Millisecond)
				p.publish("news", "x")
				published++
				p.receive()
			}
		}
		publish(6*time.Second - 100*time.Millisecond)
		for sub := uint64(all + 1); sub <= all+expiring; sub++ {
			if ts.cursor(sub).Dropped.Messages != 0 {
				t.Fatalf("subscription %d has given up %v too early", sub, ts.cursor(sub).Dropped)
			}
		}
		publish(time.Second)
		for sub := uint64(all + 1); sub <= all+expiring; sub++ {
			if got := ts.dropCauses(sub); got != "expired:1" {
				t.Fatalf("subscription %d has given up: %q", sub, got)
			}
		}
		// At 50 messages a second nobody is to hold more than a second's, and those that came in two rounds.
		for sub := uint64(1); sub <= all; sub++ {
			if b := ts.cursor(sub).Backlog.Messages; b > 50+2*50*all/1000 {
				t.Fatalf("subscription %d holds %d of %d messages", sub, b, published)
			}
		}
		time.Sleep(6 * time.Second)
		ts.wait()
		for sub := uint64(1); sub <= all; sub++ {
			wantAllAgedOut(ts, sub, published)
		}
	})
}

// TestALookAfterAChangeIsBounded: what a new leader has to read before it knows whose messages are too old does not keep its publishers
// waiting.
func TestMaxAgeScanAfterFailoverIsBounded(t *testing.T) {
	withShard(t, slowClock(time.Millisecond), func(t *testing.T, ts *testShard) {
		p := ts.connect("r1", 1)
		var subs []uint64
		for i := range 1000 {
			address := fmt.Sprint("a", i)
			subs = append(subs, ts.subscribe(address, model.Limits{MaxAgeMS: 60_000}))
			p.publish(address, "x")
		}
		p.receive()
		ts.restart()
		ts.connect("r1", 1)
		if at, ok := ts.machine.Ages.NextDeadline(); !ok || at > time.Now().UnixMilli() {
			t.Errorf("all was looked at in one step: the next deadline is %d", at)
		}
		time.Sleep(30 * time.Second)
		ts.wait()
		if at, ok := ts.machine.Ages.NextDeadline(); !ok || at <= time.Now().UnixMilli() {
			t.Errorf("not all was looked at: the next deadline is %d", at)
		}
		time.Sleep(time.Minute)
		ts.wait()
		for _, sub := range subs {
			wantAllAgedOut(ts, sub, 1)
		}
	})
}

func wantAllAgedOut(ts *testShard, sub, total uint64) {
	ts.t.Helper()
	if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || ts.dropCauses(sub) != fmt.Sprint("max-age:", total) {
		ts.t.Fatalf("subscription %d holds %v and has given up: %s", sub, cur.Backlog, ts.dropCauses(sub))
	}
}
