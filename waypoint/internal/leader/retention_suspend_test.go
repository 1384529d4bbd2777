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
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub, other := w.start("news", model.Limits{MaxMessages: 20, MaxInFlight: 100, Overflow: model.OverflowDropNewest}), w.start("news", model.Limits{})
		p := w.agent("r1", 1)
		p.publishN("news", 15, 10)
		p.publishN("news", 15, 10)
		w.wantPending(sub, span(1, 20))
		entries, size := w.raft.count(), w.raft.size()
		p.publishN("news", 10, 10)
		if cmd := w.raft.all()[entries]; w.raft.count() != entries+1 || len(cmd.SuspendCursor)+len(cmd.Evict)+len(cmd.Drop) > 0 || w.raft.size()-size > 400 {
			t.Fatalf("%d entries, %d bytes for a publish that is dropped; the first: %+v", w.raft.count()-entries, w.raft.size()-size, cmd)
		}
		w.wantPending(sub, span(1, 20))
		c := w.agent("r2", 1)
		c.attach(sub, 1, 5)
		d := wantSeqs(t, c, "1 2 3 4 5")
		c.accept(sub, 1, d[0]) // 19
		p.publishN("news", 1, 10)
		w.wantPending(sub, span(2, 20))
		w.restart()
		p, c = w.reopen(p), w.reopen(c)
		c.attach(sub, 1, 0, held(d[1:]...)...)
		p.publishN("news", 1, 10)
		w.wantPending(sub, span(2, 20)) // the low mark holds
		if got := w.causes(sub); got != "max-messages:22" {
			t.Fatalf("given up: %s", got)
		}
		c.accept(sub, 1, d[1]) // 18
		p.publishN("news", 3, 10)
		w.wantPending(sub, append(span(3, 20), 43, 44))
		if got := w.causes(sub); got != "max-messages:23" {
			t.Fatalf("given up: %s", got)
		}
		if g := w.cursor(sub).Gap; len(g.Ranges) != 1 || g.Messages != 22 || g.Ranges[0].From != 21 || g.Ranges[0].Through != 42 {
			t.Fatalf("gap %+v", g)
		}
		c.accept(sub, 1, d[2:]...)
		c.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 100})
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
		w.wantPending(other, span(1, 46))
	})
}

// TestDropNewestByBytes has a message that never fits be the only one that is lost.
func TestDropNewestByBytes(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxBytes: 10 * shard.MessageBytes(100), Overflow: model.OverflowDropNewest})
		p := w.agent("r1", 1)
		p.publishN("news", 3, 100)
		p.publishN("news", 1, 5000)
		p.publishN("news", 7, 100)
		w.wantPending(sub, append(span(1, 3), span(5, 11)...))
		if got := w.causes(sub); got != "max-bytes:1" {
			t.Fatalf("given up: %s", got)
		}
		p.publishN("news", 1, 1)
		w.wantPending(sub, append(span(1, 3), span(5, 11)...))
	})
}

// TestG06Suspend keeps what there is, and nothing of what comes until it is resumed. What it does not hold it does not pin.
func TestG06Suspend(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 5, MaxInFlight: 100, Overflow: model.OverflowSuspend})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		p.publishN("news", 8, 10)
		w.wantPending(sub, span(1, 5))
		c.attach(sub, 1, 100)
		c.accept(sub, 1, wantSeqs(t, c, "1 2 3 4 5")...)
		p.publishN("news", 4, 10)
		time.Sleep(2 * time.Second)
		c.want("committed 1.1 1 2 3 4 5", "state 1.1 backlog 0 gap 7") // it is told that it misses something
		if s := w.stats(sub); stalledBy(s) != rpc.StallSuspended || s.Messages != 0 || s.Stored != 12 || s.Dropped != 7 || s.Causes["suspended"] != 7 {
			t.Fatalf("%+v", s)
		}
		w.restart()
		p, c = w.reopen(p), w.reopen(c)
		c.attach(sub, 1, 100)
		p.publishN("news", 100, 10)
		wantSeqs(t, c, "")
		time.Sleep(10 * time.Second)
		if st, _ := w.machine.FindTopic(shard.Unfiltered("news")); st.Stored.Messages != 0 {
			t.Fatalf("%v are on disk for nobody", st.Stored)
		}
		entries := w.raft.count()
		time.Sleep(time.Hour)
		w.settle()
		if n := w.raft.count() - entries; n > 1 { // a lane may go
			t.Fatalf("%d entries while nothing happens", n)
		}
		p = w.agent("r3", 1)
		for range 2 { // asked again
			w.request(rpc.OpCursors, rpc.UpdateCursorsRequest{Resume: []uint64{sub}}, nil)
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
		for _, hot := range []int64{16 << 20, 1} {
			t.Run(c.name, func(t *testing.T) {
				inWorld(t, func(c *Config) { c.CacheBytes = hot }, func(t *testing.T, w *world) {
					sub := w.start("news", model.Limits{MaxMessages: 10, Overflow: model.OverflowSuspend})
					p := w.agent("r1", 1)
					p.publishN("news", 12, 10)
					w.setLimits(sub, c.limits)
					p.publishN("news", 2, 10)
					w.wantPending(sub, c.want)
					if got := w.causes(sub); got != c.causes {
						t.Fatalf("given up: %s, want %s", got, c.causes)
					}
				})
			})
		}
	}
}

// TestNewestInFlightGoLast: what a subscriber holds is given up only if the rest is not enough, and the newest of it first.
func TestNewestInFlightGoLast(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		sub := w.start("news", model.Limits{MaxMessages: 10, Overflow: model.OverflowDropNewest})
		p, c := w.agent("r1", 1), w.agent("r2", 1)
		p.publishN("news", 8, 10)
		c.attach(sub, 1, 5)
		d := wantSeqs(t, c, "1 2 3 4 5")
		w.setLimits(sub, model.Limits{MaxMessages: 3, MaxInFlight: 10, Overflow: model.OverflowDropNewest})
		w.wantPending(sub, span(1, 3))
		if got := w.causes(sub); got != "max-messages:3 limit-in-flight:2" {
			t.Fatalf("given up: %s", got)
		}
		c.accept(sub, 1, d...)
		p.publishN("news", 1, 10)
		c.say(&pb.Credit{Sub: sub, Gen: 1, Limit: 9})
		wantSeqs(t, c, "9")
		w.wantPending(sub, span(9, 9))
	})
}

// TestCutOffIsWrittenOnce: what overflows costs the others of a topic nothing.
func TestCutOffIsWrittenOnce(t *testing.T) {
	inWorld(t, nil, func(t *testing.T, w *world) {
		for range 100 {
			w.start("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowSuspend})
			w.start("news", model.Limits{MaxMessages: 5, Overflow: model.OverflowDropNewest})
		}
		w.start("news", model.Limits{})
		p := w.agent("r1", 1)
		p.publishN("news", 6, 10)
		entries := w.raft.count()
		for range 10 {
			p.publishN("news", 6, 10)
		}
		for _, c := range w.raft.all()[entries:] {
			if alone := (&shard.Command{Publish: c.Publish}); len(c.Encode(nil)) != len(alone.Encode(nil)) {
				t.Fatalf("a publish has %+v beside it", c)
			}
		}
	})
}
