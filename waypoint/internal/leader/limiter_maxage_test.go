package leader

import (
	"fmt"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// slowClock makes scans seem slow: every reading of Config.Clock advances it by each.
func slowClock(each time.Duration) func(*Config) {
	var calls atomic.Int64
	begin := time.Now()
	return func(c *Config) { c.Clock = func() time.Time { return begin.Add(time.Duration(calls.Add(1)) * each) } }
}

// 2000 subscriptions keep exceeding max-age, and one batch has time for about 50 of them. All are served, and the TTLs
// of other subscriptions are not delayed.
func TestG06MaxAgeScanIsFair(t *testing.T) {
	const all, expiring = 2000, 200
	withShard(t, slowClock(200*time.Microsecond), func(t *testing.T, ts *testShard) {
		q := new(pb.UpdateCursorsRequest)
		for i := range uint64(all) {
			q.Start = append(q.Start, &pb.StartCursor{Sub: i + 1, Address: "news", Owner: "me",
				Name: fmt.Sprint("s", i+1), Limits: model.Limits{MaxAgeMS: 1000}.Encode()})
		}
		for i := range uint64(expiring) {
			q.Start = append(q.Start,
				&pb.StartCursor{Sub: all + i + 1, Address: fmt.Sprint("live", i%20), Owner: "me", Name: fmt.Sprint("l", i+1)})
		}
		ts.request(q, nil)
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
				t.Fatalf("subscription %d dropped %v too early", sub, ts.cursor(sub).Dropped)
			}
		}
		publish(time.Second)
		for sub := uint64(all + 1); sub <= all+expiring; sub++ {
			if got := ts.dropCauses(sub); got != "expired:1" {
				t.Fatalf("subscription %d dropped %q, want expired:1", sub, got)
			}
		}
		// At 50 messages per second, no backlog may exceed one second's messages plus those of two rounds of the scan.
		for sub := uint64(1); sub <= all; sub++ {
			if b := ts.cursor(sub).Backlog.Messages; b > 50+2*50*all/1000 {
				t.Fatalf("subscription %d still has %d of %d messages", sub, b, published)
			}
		}
		time.Sleep(6 * time.Second)
		ts.wait()
		for sub := uint64(1); sub <= all; sub++ {
			wantAllAgedOut(ts, sub, published)
		}
	})
}

// A new leader spreads the reads for max-age over several batches, so that they do not delay publishers.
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
		if at, ok := ts.machine.Expiries.Next(); !ok || at > time.Now().UnixMilli() {
			t.Errorf("one step checked all subscriptions: the next deadline is %d", at)
		}
		time.Sleep(30 * time.Second)
		ts.wait()
		if at, ok := ts.machine.Expiries.Next(); !ok || at <= time.Now().UnixMilli() {
			t.Errorf("some subscriptions were not checked: the next deadline is %d", at)
		}
		time.Sleep(time.Minute)
		ts.wait()
		for _, sub := range subs {
			wantAllAgedOut(ts, sub, 1)
		}
	})
}

// A search that fails finds no young message. That must not be taken to mean that the whole backlog is too old.
func TestG10MaxAgeDropsNothingAfterReadError(t *testing.T) {
	fs := storagetest.New()
	onFaultyDisk := func(c *storage.Config) { c.FS, c.Fatal = fs.Handle(), func(string, error) {} }
	withShardOn(t, onFaultyDisk, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 200, size: 1000})
		time.Sleep(time.Hour)
		p.publishN("news", bodySet{count: 100, size: 1000})
		p.receive()
		ts.restart() // empties the leader's cache
		if err := ts.state.Flush(t.Context()); err != nil {
			t.Fatal(err)
		}
		wouldDrop := func() uint64 {
			out := make(chan uint64)
			ts.onLoop(func(s *leaderState) {
				n := uint64(0)
				for _, drop := range s.limiter.DryRun(sub, model.Limits{MaxAgeMS: 60_000}) {
					n += drop.Totals().Messages
				}
				out <- n
			})
			return <-out
		}

		repair := fs.Inject(storagetest.Fault{Classes: []storagetest.Class{storagetest.StateTable}, Op: storagetest.Read, Err: syscall.EIO})
		if n := wouldDrop(); n != 0 || fs.Hits() == 0 {
			t.Errorf("max-age selected %d messages after %d failed reads, want none after at least one", n, fs.Hits())
		}
		repair()
		if n := wouldDrop(); n != 200 {
			t.Errorf("max-age selected %d messages on a working disk, want 200", n)
		}
	})
}

func wantAllAgedOut(ts *testShard, sub, total uint64) {
	ts.t.Helper()
	if cur := ts.cursor(sub); cur.Backlog.Messages != 0 || ts.dropCauses(sub) != fmt.Sprint("max-age:", total) {
		ts.t.Fatalf("subscription %d has backlog %v and drops %s, want all dropped for max-age", sub, cur.Backlog, ts.dropCauses(sub))
	}
}
