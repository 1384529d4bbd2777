package leader

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

// TestG06DropNewest keeps what there is until the backlog is down to 90 %, whoever leads, and tells what was missed as one gap.
func TestG06DropNewest(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub, other := ts.subscribe("news", model.Limits{MaxMessages: 20, MaxInFlight: 100, Overflow: model.OverflowDropNewest}), ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", 15, 10)
		p.publishN("news", 15, 10)
		ts.wantPending(sub, span(1, 20))
		entries, size := ts.raft.count(), ts.raft.size()
		p.publishN("news", 10, 10)
		if cmd := ts.raft.all()[entries]; ts.raft.count() != entries+1 || len(cmd.SuspendCursor)+len(cmd.Evict)+len(cmd.Drop) > 0 || ts.raft.size()-size > 400 {
			t.Fatalf("%d entries, %d bytes for a publish that is dropped; the first: %+v", ts.raft.count()-entries, ts.raft.size()-size, cmd)
		}
		ts.wantPending(sub, span(1, 20))
		c := ts.connect("r2", 1)
		c.attach(sub, 1, 5)
		d := wantSeqs(t, c, "1 2 3 4 5")
		c.accept(sub, 1, d[0]) // 19
		p.publishN("news", 1, 10)
		ts.wantPending(sub, span(2, 20))
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(sub, 1, 0, unackedOf(d[1:]...)...)
		p.publishN("news", 1, 10)
		ts.wantPending(sub, span(2, 20)) // the low mark holds
		if got := ts.dropCauses(sub); got != "max-messages:22" {
			t.Fatalf("given up: %s", got)
		}
		c.accept(sub, 1, d[1]) // 18
		p.publishN("news", 3, 10)
		ts.wantPending(sub, append(span(3, 20), 43, 44))
		if got := ts.dropCauses(sub); got != "max-messages:23" {
			t.Fatalf("given up: %s", got)
		}
		if g := ts.cursor(sub).Gap; len(g.Ranges) != 1 || g.Messages != 22 || g.Ranges[0].From != 21 || g.Ranges[0].Through != 42 {
			t.Fatalf("gap %+v", g)
		}
		c.accept(sub, 1, d[2:]...)
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		want := ""
		for n := 6; n <= 20; n++ {
			want += fmt.Sprint(n, "! ") // an earlier leader may have sent them
		}
		got := wantSeqs(t, c, want+"43 44")
		if got[0].Gap == nil || got[0].Gap.Messages < 22 {
			t.Fatalf("the first delivery tells of %+v", got[0].Gap)
		}
		c.accept(sub, 1, got...)
		p.publishN("news", 1, 10)
		wantSeqs(t, c, "46")
		ts.wantPending(other, span(1, 46))
	})
}

// TestDropNewestByBytes has a message that never fits be the only one that is lost.
func TestDropNewestByBytes(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxBytes: 10 * shard.MessageBytes(100), Overflow: model.OverflowDropNewest})
		p := ts.connect("r1", 1)
		p.publishN("news", 3, 100)
		p.publishN("news", 1, 5000)
		p.publishN("news", 7, 100)
		ts.wantPending(sub, append(span(1, 3), span(5, 11)...))
		if got := ts.dropCauses(sub); got != "max-bytes:1" {
			t.Fatalf("given up: %s", got)
		}
		p.publishN("news", 1, 1)
		ts.wantPending(sub, append(span(1, 3), span(5, 11)...))
	})
}

// TestG06Suspend keeps what there is, and nothing of what comes until it is resumed. What it does not hold it does not pin.
func TestG06Suspend(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 5, MaxInFlight: 100, Overflow: model.OverflowSuspend})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", 8, 10)
		ts.wantPending(sub, span(1, 5))
		c.attach(sub, 1, 100)
		c.accept(sub, 1, wantSeqs(t, c, "1 2 3 4 5")...)
		p.publishN("news", 4, 10)
		time.Sleep(2 * time.Second)
		c.want("committed 1.1 1 2 3 4 5", "status 1.1 backlog 0 gap 7") // it is told that it misses something
		if s := ts.stats(sub); stalledBy(s) != rpc.StallSuspended || s.Messages != 0 || s.Stored != 12 || s.Dropped != 7 || s.Causes["suspended"] != 7 {
			t.Fatalf("%+v", s)
		}
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(sub, 1, 100)
		p.publishN("news", 100, 10)
		wantSeqs(t, c, "")
		time.Sleep(10 * time.Second)
		if st, _ := ts.machine.FindTopic(shard.Unfiltered("news")); st.Stored.Messages != 0 {
			t.Fatalf("%v are on disk for nobody", st.Stored)
		}
		entries := ts.raft.count()
		time.Sleep(time.Hour)
		ts.wait()
		if n := ts.raft.count() - entries; n > 1 { // a lane may go
			t.Fatalf("%d entries while nothing happens", n)
		}
		p = ts.connect("r3", 1)
		for range 2 { // asked again
			ts.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Resume: []uint64{sub}}, nil)
		}
		p.publishN("news", 2, 10)
		d := wantSeqs(t, c, "113 114")
		if g := d[0].Gap; g == nil || g.Messages != 107 || len(g.Ranges) != 1 || g.Causes[model.CauseSuspended] != 107 {
			t.Fatalf("told of %+v", g)
		}
	})
}

// TestOverflowChanges has a subscription that is cut off go on when its overflow no longer says so, and one that is above new limits give up the newest.
func TestOverflowChanges(t *testing.T) {
	for _, c := range []struct {
		name   string
		limits model.Limits
		want   []uint64 // of 1 to 10, and of 13 and 14, which come after the change
		causes string
	}{
		{"drop the oldest from now on", model.Limits{MaxMessages: 10}, append(span(3, 10), 13, 14), "max-messages:2 suspended:2"},
		{"take more", model.Limits{MaxMessages: 100, Overflow: model.OverflowDropNewest}, append(span(1, 10), 13, 14), "suspended:2"},
		{"take more, but stay suspended", model.Limits{MaxMessages: 100, Overflow: model.OverflowSuspend}, span(1, 10), "suspended:4"},
		{"take less", model.Limits{MaxMessages: 4, Overflow: model.OverflowSuspend}, span(1, 4), "max-messages:6 suspended:4"},
		{"take less, of bytes", model.Limits{MaxBytes: 4*shard.MessageBytes(10) + 9, Overflow: model.OverflowSuspend}, span(1, 4), "max-bytes:6 suspended:4"},
		{"take less, and drop the newest", model.Limits{MaxMessages: 4, Overflow: model.OverflowDropNewest}, span(1, 4), "max-messages:6 suspended:4"},
	} {
		for _, cacheBytes := range []int64{16 << 20, 1} {
			t.Run(c.name, func(t *testing.T) {
				withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
					sub := ts.subscribe("news", model.Limits{MaxMessages: 10, Overflow: model.OverflowSuspend})
					p := ts.connect("r1", 1)
					p.publishN("news", 12, 10)
					ts.setLimits(sub, c.limits)
					p.publishN("news", 2, 10)
					ts.wantPending(sub, c.want)
					if got := ts.dropCauses(sub); got != c.causes {
						t.Fatalf("given up: %s, want %s", got, c.causes)
					}
				})
			})
		}
	}
}

// TestNewestInFlightGoLast: what a subscriber holds is given up only if the rest is not enough, and the newest of it first.
func TestDropNewestSparesInFlight(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 10, Overflow: model.OverflowDropNewest})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", 8, 10)
		c.attach(sub, 1, 5)
		d := wantSeqs(t, c, "1 2 3 4 5")
		ts.setLimits(sub, model.Limits{MaxMessages: 3, MaxInFlight: 10, Overflow: model.OverflowDropNewest})
		ts.wantPending(sub, span(1, 3))
		if got := ts.dropCauses(sub); got != "max-messages:3 limit-in-flight:2" {
			t.Fatalf("given up: %s", got)
		}
		c.accept(sub, 1, d...)
		p.publishN("news", 1, 10)
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 9})
		wantSeqs(t, c, "9")
		ts.wantPending(sub, span(9, 9))
	})
}

// TestCutOffIsWrittenOnce: what overflows costs the others of a topic nothing.
func TestSuspensionIsWrittenOnce(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		for range 100 {
			ts.subscribe("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowSuspend})
			ts.subscribe("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowDropNewest})
		}
		ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", 6, 10)
		entries := ts.raft.count()
		for range 10 {
			p.publishN("news", 6, 10)
		}
		for _, c := range ts.raft.all()[entries:] {
			if alone := (&shard.Command{Publish: c.Publish}); len(c.Encode(nil)) != len(alone.Encode(nil)) {
				t.Fatalf("a publish has %+v beside it", c)
			}
		}
	})
}
