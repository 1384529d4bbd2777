package leader

import (
	"fmt"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// With drop-newest, a full subscription skips new messages until it falls to the low mark, across leader changes, and
// reports them as one gap.
func TestG06DropNewestSkipsMessagesUntilTheLowMark(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub, other := ts.subscribe("news", model.Limits{MaxMessages: 20, MaxInFlight: 100, Overflow: model.OverflowDropNewest}),
			ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 15, size: 10})
		p.publishN("news", bodySet{count: 15, size: 10})
		ts.wantPending(sub, span(1, 20))
		entries, size := ts.raft.count(), ts.raft.size()
		p.publishN("news", bodySet{count: 10, size: 10})
		if cmd := ts.raft.all()[entries]; ts.raft.count() != entries+1 ||
			len(cmd.SuspendCursor)+len(cmd.Evict)+len(cmd.Drop) > 0 || ts.raft.size()-size > 400 {
			t.Fatalf("a skipped publish took %d commands of %d bytes; the first is %+v", ts.raft.count()-entries, ts.raft.size()-size, cmd)
		}
		ts.wantPending(sub, span(1, 20))
		c := ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "1")...) // the backlog is 19
		p.publishN("news", bodySet{count: 1, size: 10})
		ts.wantPending(sub, span(2, 20))
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: 1, credit: 0})
		p.publishN("news", bodySet{count: 1, size: 10})
		ts.wantPending(sub, span(2, 20)) // still above the low mark
		if got := ts.dropCauses(sub); got != "max-messages:22" {
			t.Fatalf("unexpected drops: %s", got)
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 1})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "2!")...) // the backlog is 18
		p.publishN("news", bodySet{count: 3, size: 10})
		ts.wantPending(sub, append(span(3, 20), 43, 44))
		if got := ts.dropCauses(sub); got != "max-messages:23" {
			t.Fatalf("unexpected drops: %s", got)
		}
		if g := ts.cursor(sub).Gap; len(g.Ranges) != 1 || g.Messages != 22 || g.Ranges[0].From != 21 || g.Ranges[0].Through != 42 {
			t.Fatalf("got gap %+v, want one range from 21 through 42", g)
		}
		c.send(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
		want := ""
		for n := 3; n <= 20; n++ {
			want += fmt.Sprint(n, "! ") // the previous leader may have sent them
		}
		got := wantSeqs(t, c, want+"43 44")
		if got[0].Gap == nil || got[0].Gap.Messages < 22 {
			t.Fatalf("the first delivery has gap %+v, want at least 22 messages", got[0].Gap)
		}
		c.accept(onLink{sub: sub, gen: 1}, got...)
		p.publishN("news", bodySet{count: 1, size: 10})
		wantSeqs(t, c, "46")
		ts.wantPending(other, span(1, 46))
	})
}

// With suspend, a full subscription skips new messages until it is resumed, and does not pin them on disk.
func TestG06SuspendSkipsMessagesUntilResumed(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 5, MaxInFlight: 100, Overflow: model.OverflowSuspend})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		p.publishN("news", bodySet{count: 8, size: 10})
		ts.wantPending(sub, span(1, 5))
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		c.accept(onLink{sub: sub, gen: 1}, wantSeqs(t, c, "1 2 3 4 5")...)
		p.publishN("news", bodySet{count: 4, size: 10})
		time.Sleep(2 * time.Second)
		c.want("committed 1.1 1 2 3 4 5", "status 1.1 backlog 0 gap 7") // the status reports the skipped messages
		if s := ts.stats(sub); stalledBy(s) != rpc.StallSuspended || s.Messages != 0 ||
			s.Enqueued != 12 || s.Dropped != 7 || s.Causes["suspended"] != 7 {
			t.Fatalf("%+v", s)
		}
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(attachment{sub: sub, gen: 1, credit: 100})
		p.publishN("news", bodySet{count: 100, size: 10})
		wantSeqs(t, c, "")
		time.Sleep(10 * time.Second)
		if st, _ := ts.machine.FindFeed(shard.Unfiltered("news")); st.Stored.Messages != 0 {
			t.Fatalf("%v is stored although no subscription needs it", st.Stored)
		}
		entries := ts.raft.count()
		time.Sleep(time.Hour)
		ts.wait()
		if n := ts.raft.count() - entries; n > 1 { // an idle stream may be deleted
			t.Fatalf("got %d commands while idle", n)
		}
		p = ts.connect("r3", 1)
		for range 2 { // the request is idempotent
			ts.request(&pb.UpdateCursorsRequest{Resume: []uint64{sub}}, nil)
		}
		p.publishN("news", bodySet{count: 2, size: 10})
		d := wantSeqs(t, c, "113 114")
		if g := d[0].Gap; g == nil || g.Messages != 107 || len(g.Ranges) != 1 || g.Causes[model.CauseSuspended] != 107 {
			t.Fatalf("got gap %+v, want 107 messages in one range", g)
		}
	})
}

// A suspended subscription resumes when its overflow changes, and drops its newest messages when its limits are
// lowered.
func TestSuspendedSubscriptionFollowsNewOverflowAndLimits(t *testing.T) {
	for _, c := range []struct {
		name   string
		limits model.Limits
		want   []uint64 // the expected backlog; 13 and 14 are published after the change
		causes string
	}{
		{"drop-oldest", model.Limits{MaxMessages: 10}, append(span(3, 10), 13, 14), "max-messages:2 suspended:2"},
		{"higher limit, drop-newest", model.Limits{MaxMessages: 100, Overflow: model.OverflowDropNewest},
			append(span(1, 10), 13, 14), "suspended:2"},
		{"higher limit, suspend", model.Limits{MaxMessages: 100, Overflow: model.OverflowSuspend}, span(1, 10), "suspended:4"},
		{"lower limit", model.Limits{MaxMessages: 4, Overflow: model.OverflowSuspend}, span(1, 4), "max-messages:6 suspended:4"},
		{"lower byte limit", model.Limits{MaxBytes: 4*shard.MessageBytes(10) + 9, Overflow: model.OverflowSuspend}, span(1, 4),
			"max-bytes:6 suspended:4"},
		{"lower limit, drop-newest", model.Limits{MaxMessages: 4, Overflow: model.OverflowDropNewest}, span(1, 4),
			"max-messages:6 suspended:4"},
	} {
		for _, cacheBytes := range []int64{16 << 20, 1} {
			t.Run(c.name, func(t *testing.T) {
				withShard(t, func(c *Config) { c.CacheBytes = cacheBytes }, func(t *testing.T, ts *testShard) {
					sub := ts.subscribe("news", model.Limits{MaxMessages: 10, Overflow: model.OverflowSuspend})
					p := ts.connect("r1", 1)
					p.publishN("news", bodySet{count: 12, size: 10})
					ts.setLimits(sub, c.limits)
					p.publishN("news", bodySet{count: 2, size: 10})
					ts.wantPending(sub, c.want)
					if got := ts.dropCauses(sub); got != c.causes {
						t.Fatalf("got drops %s, want %s", got, c.causes)
					}
				})
			})
		}
	}
}

// Suspended subscriptions add nothing to later commands.
func TestSuspensionIsWrittenOnce(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		for range 100 {
			ts.subscribe("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowSuspend})
			ts.subscribe("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowDropNewest})
		}
		ts.subscribe("news", model.Limits{})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 6, size: 10})
		entries := ts.raft.count()
		for range 10 {
			p.publishN("news", bodySet{count: 6, size: 10})
		}
		for _, c := range ts.raft.all()[entries:] {
			if alone := (&shard.Command{Publish: c.Publish}); len(c.Encode(nil)) != len(alone.Encode(nil)) {
				t.Fatalf("a command has more than its publishes: %+v", c)
			}
		}
	})
}
