package leader

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
	"github.com/posthouse/posthouse/waypoint/shard"
)

func (ts *testShard) topicOf(address string) shard.Topic {
	ts.t.Helper()
	topic, ok := ts.machine.FindTopic(shard.Unfiltered(address))
	if !ok {
		ts.t.Fatalf("no topic %s", address)
	}
	return topic
}

// TestTrimAtTheFloor deletes what everybody has confirmed: merged while it goes on, and to the last byte when idle.
func TestTrimAtTheFloor(t *testing.T) {
	withShard(t, func(c *Config) { c.TrimBytes = 1 << 20 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 100_000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 1<<40)
		trims, peak := 0, uint64(0)
		for range 100 {
			p.publishN("news", 100, 1000)
			c.accept(sub, 1, c.deliveries()...)
			time.Sleep(100 * time.Millisecond)
			ts.wait()
			peak = max(peak, ts.topicOf("news").Stored.Bytes)
		}
		for _, e := range ts.raft.all() {
			trims += len(e.Trim)
		}
		if peak > 2<<20 || trims > 12 || trims < 5 {
			t.Errorf("at most %d bytes were kept, with %d trims for 10 MB", peak, trims)
		}
		time.Sleep(5 * time.Second)
		ts.wait()
		if stored := ts.topicOf("news").Stored; stored.Messages != 0 {
			t.Errorf("idle, and %v are kept", stored)
		}
		entries := ts.raft.count()
		time.Sleep(time.Minute)
		ts.wait()
		if n := ts.raft.count() - entries; n > 0 {
			t.Errorf("%d entries while nothing happens", n)
		}
	})
}

// TestTrimInterior has one stuck delivery at the front: it pins itself, not the disk.
func TestTrimInterior(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		stuck, other := ts.subscribe("news", model.Limits{MaxInFlight: 5000}), ts.subscribe("news", model.Limits{MaxInFlight: 5000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(stuck, 1, 1<<40)
		c.attach(other, 1, 1<<40)
		p.publishN("news", 1000, 1000)
		var mine, others []rpc.Deliver
		for _, d := range c.deliveries() {
			if d.Sub == stuck {
				mine = append(mine, d)
			} else {
				others = append(others, d)
			}
		}
		c.accept(other, 1, others...)
		c.accept(stuck, 1, mine[1:]...)
		time.Sleep(10 * time.Second)
		ts.wait()
		if stored := ts.topicOf("news").Stored; stored.Messages != 1 {
			t.Fatalf("%v are kept for one message", stored)
		}
		ts.wantPending(stuck, []uint64{1})
		// It can still be had, and limits still count.
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(stuck, 2, 1)
		wantSeqs(t, c, "1!")
		p.publishN("news", 10, 10)
		ts.setLimits(stuck, model.Limits{MaxMessages: 5, MaxInFlight: 1})
		ts.wantPending(stuck, []uint64{1, 1007, 1008, 1009, 1010})
	})
}

// TestTrimInteriorLargestFirst has a thousand single messages stuck, a confirmed one between any two, and thousands confirmed behind
// them: these don't wait until all those between have gone.
func TestTrimInteriorLargestFirst(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 10_000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 1, 1<<40)
		p.publishN("news", 5000, 100)
		var acked []rpc.Deliver
		for i, d := range c.deliveries() {
			if i%2 == 1 || i >= 2000 {
				acked = append(acked, d)
			}
		}
		c.accept(sub, 1, acked...)
		time.Sleep(10 * time.Second)
		ts.wait()
		if stored := ts.topicOf("news").Stored; stored.Messages > 2*1000 {
			t.Fatalf("%v are kept for 1000 messages", stored)
		}
	})
}

// TestTrimDropped shrinks the disk with no consumer and no publish, by age.
func TestTrimDropped(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxAgeMS: 60_000})
		p := ts.connect("r1", 1)
		p.publishN("news", 500, 1000)
		time.Sleep(2 * time.Minute)
		ts.wait()
		if stored := ts.topicOf("news").Stored; stored.Messages != 0 {
			t.Fatalf("%v are kept", stored)
		}
	})
}

// fakeRegistry is meta's word on subscriptions.
type fakeRegistry struct {
	mu    sync.Mutex
	ended []uint64
	dead  []rpc.RouterIncarnation
	idle  []uint64 // told last
	fail  int
	calls [][]uint64
}

func (g *fakeRegistry) ReportIdle(_ context.Context, subs []uint64) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.idle = subs
	return nil
}

func (g *fakeRegistry) FindDeadRouters(_ context.Context, routers []rpc.RouterIncarnation) ([]rpc.RouterIncarnation, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(routers), func(i rpc.RouterIncarnation) bool { return !slices.Contains(g.dead, i) }), nil
}

func (g *fakeRegistry) FindEnded(_ context.Context, subs []uint64) ([]uint64, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.calls = append(g.calls, subs)
	if g.fail > 0 {
		g.fail--
		return nil, errors.New("no leader")
	}
	return g.ended, nil
}

func (g *fakeRegistry) all() [][]uint64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return slices.Clone(g.calls)
}

// TestAuditDeletesOrphans once per reign, and again after a while.
func TestAuditDeletesOrphans(t *testing.T) {
	g := &fakeRegistry{}
	withShard(t, func(c *Config) { c.Registry = g }, func(t *testing.T, ts *testShard) {
		a, b := ts.subscribe("news", model.Limits{}), ts.subscribe("old", model.Limits{})
		g.mu.Lock()
		g.ended, g.fail = []uint64{b, 77}, 3
		g.mu.Unlock()
		ts.restart()
		time.Sleep(10 * time.Second)
		ts.wait()
		if _, ok := ts.machine.Cursor(b); ok {
			t.Error("a cursor of a subscription that is over is still there")
		}
		if _, ok := ts.machine.FindTopic(shard.Unfiltered("old")); ok {
			t.Error("so is its topic")
		}
		if _, ok := ts.machine.Cursor(a); !ok {
			t.Error("one that lives is gone")
		}
		if calls := g.all(); len(calls) != 4 || !slices.Equal(calls[0], []uint64{a, b}) {
			t.Errorf("asked %v", calls)
		}
		time.Sleep(6 * time.Minute)
		ts.wait()
		if calls := g.all(); len(calls) != 5 {
			t.Errorf("asked %d times", len(calls))
		}
	})
}

// TestStats are only told by a leader that a majority confirms.
func TestStats(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 50, MaxInFlight: 4})
		ts.subscribe("other", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(sub, 3, 2)
		p.publishN("news", 60, 100)
		d := c.deliveries()
		c.accept(sub, 3, d[0])
		c.outcome(sub, 3, rpc.Rejected, 0, d[1])
		time.Sleep(30 * time.Second)
		var out rpc.StatsResponse
		ts.request(rpc.OpStats, rpc.StatsRequest{}, &out)
		if len(out.Stats) != 2 {
			t.Fatalf("stats %+v", out)
		}
		s := out.Stats[0]
		if s.Messages != 48 || s.Stored != 60 || s.Acked != 1 || s.Dropped != 11 || s.Causes["max-messages"] != 10 ||
			s.Causes["rejected"] != 1 || s.OldestMs != 30_000 || s.InFlight != 0 || s.Router != "r2" || s.Head != 60 || s.Floor != 12 {
			t.Errorf("stats %+v", s)
		}
		if s.Pinned != 48*164 {
			t.Errorf("%d bytes pinned", s.Pinned)
		}
		ts.raft.set(func(f *fakeRaft) { f.verify = errors.New("no quorum") })
		if err := ts.tryRequest(rpc.OpStats, rpc.StatsRequest{Subs: []uint64{sub}}, nil); err == nil {
			t.Error("told by a leader that nobody confirms")
		} else if _, ok := err.(*rpc.UnavailableError); !ok {
			t.Errorf("%v", err)
		}
		ts.raft.set(func(f *fakeRaft) { f.verify = nil })
		ts.request(rpc.OpStats, rpc.StatsRequest{Subs: []uint64{sub, 99}}, &out)
		if got := fmt.Sprint(len(out.Stats)); got != "1" {
			t.Errorf("%s found", got)
		}
	})
}
