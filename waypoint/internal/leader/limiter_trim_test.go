package leader

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/disk"
	"github.com/posthouse/posthouse/waypoint/internal/loop"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func (ts *testShard) feedOf(address string) shard.Feed {
	ts.t.Helper()
	feed, ok := ts.machine.FindFeed(shard.Unfiltered(address))
	if !ok {
		ts.t.Fatalf("no feed %s", address)
	}
	return feed
}

// Acknowledged messages are trimmed in large ranges under load, and completely when the feed is idle.
func TestTrimsAreLargeUnderLoadAndCompleteWhenIdle(t *testing.T) {
	withShard(t, func(c *Config) { c.TrimBytes = 1 << 20 }, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxInFlight: 100_000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 1, credit: 1 << 40})
		trims, peak := 0, uint64(0)
		for range 100 {
			p.publishN("news", bodySet{count: 100, size: 1000})
			c.accept(onLink{sub: sub, gen: 1}, c.deliveries()...)
			time.Sleep(100 * time.Millisecond)
			ts.wait()
			peak = max(peak, ts.feedOf("news").Stored.Bytes)
		}
		for _, e := range ts.raft.all() {
			trims += len(e.Trim)
		}
		if peak > 2<<20 || trims > 12 || trims < 5 {
			t.Errorf("up to %d bytes were stored, with %d trims for 10 MB", peak, trims)
		}
		time.Sleep(5 * time.Second)
		ts.wait()
		if stored := ts.feedOf("news").Stored; stored.Messages != 0 {
			t.Errorf("%v is stored while idle, want nothing", stored)
		}
		entries := ts.raft.count()
		time.Sleep(time.Minute)
		ts.wait()
		if n := ts.raft.count() - entries; n > 0 {
			t.Errorf("got %d commands while idle", n)
		}
	})
}

// One unacknowledged message at the front does not pin the messages behind it.
func TestUnacknowledgedMessageDoesNotPinLaterOnes(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		stuck, other := ts.subscribe("news", model.Limits{MaxInFlight: 5000}), ts.subscribe("news", model.Limits{MaxInFlight: 5000})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: stuck, gen: 1, credit: 1 << 40})
		c.attach(attachment{sub: other, gen: 1, credit: 1 << 40})
		p.publishN("news", bodySet{count: 1000, size: 1000})
		var mine, others []rpc.Deliver
		for _, d := range c.deliveries() {
			if d.Sub == stuck {
				mine = append(mine, d)
			} else {
				others = append(others, d)
			}
		}
		c.accept(onLink{sub: other, gen: 1}, others...)
		c.accept(onLink{sub: stuck, gen: 1}, mine[1:]...)
		time.Sleep(10 * time.Second)
		ts.wait()
		if stored := ts.feedOf("news").Stored; stored.Messages != 1 {
			t.Fatalf("%v is stored, want one message", stored)
		}
		ts.wantPending(stuck, []uint64{1})
		// It is still deliverable, and limits still work across the trimmed range.
		ts.restart()
		p, c = ts.reconnect(p), ts.reconnect(c)
		c.attach(attachment{sub: stuck, gen: 2, credit: 1})
		wantSeqs(t, c, "1!")
		p.publishN("news", bodySet{count: 10, size: 10})
		ts.setLimits(stuck, model.Limits{MaxMessages: 5, MaxInFlight: 1})
		ts.wantPending(stuck, []uint64{1, 1006, 1007, 1008, 1009, 1010})
	})
}

// However finely kept and settled messages alternate, the settled ones are deleted while traffic continues. A history
// keeps only what it retains.
func TestG14StoredBytesFollowTheBacklog(t *testing.T) {
	testenv.Slow(t)
	const rounds, perRound, retained = 20, 600, 500
	for _, tc := range []struct {
		name      string
		keepEvery []uint64 // for each subscription
		history   bool
	}{
		{"every tenth", []uint64{10}, false},
		{"every other", []uint64{2}, false},
		{"several subscriptions", []uint64{10, 15, rounds * perRound}, false},
		{"beside a history", []uint64{10, 15}, true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			withShard(t, func(c *Config) { c.TrimBytes = 16 << 10 }, func(t *testing.T, ts *testShard) {
				keepEvery := map[uint64]uint64{}
				p, c := ts.connect("r1", 1), ts.connect("r2", 1)
				for _, n := range tc.keepEvery {
					sub := ts.subscribe("news", model.Limits{MaxInFlight: 100_000})
					keepEvery[sub] = n
					c.attach(attachment{sub: sub, gen: 1, credit: 1 << 40})
				}
				if tc.history {
					ts.retain("#", model.Limits{MaxMessages: retained})
				}
				kept := map[uint64]bool{}
				for round := range rounds {
					p.publishN("news", bodySet{count: perRound, size: 1})
					acked := map[uint64][]rpc.Deliver{}
					for _, d := range c.deliveries() {
						if d.Seq%keepEvery[d.Sub] == 1 {
							kept[d.Seq] = true
						} else {
							acked[d.Sub] = append(acked[d.Sub], d)
						}
					}
					for sub, list := range acked {
						c.accept(onLink{sub: sub, gen: 1}, list...)
					}
					time.Sleep(loop.TickInterval)
					ts.wait()
					limit := 2 * len(kept)
					if tc.history {
						limit += 2 * retained
					}
					if stored := ts.feedOf("news").Stored.Messages; stored > uint64(limit) {
						t.Fatalf("round %d: %d messages are stored for a backlog of %d", round, stored, len(kept))
					}
				}
				for seq := uint64(rounds * perRound); tc.history && seq > rounds*perRound-retained; seq-- {
					kept[seq] = true
				}
				time.Sleep(5 * time.Second)
				ts.wait()
				if stored := ts.feedOf("news").Stored.Messages; stored != uint64(len(kept)) {
					t.Errorf("%d messages are stored in the end, want %d", stored, len(kept))
				}
			})
		})
	}
}

// What a full subscription skips is deleted once the history has passed it, although nothing is ever settled.
func TestSkippedMessagesAreTrimmedOnceTheHistoryPasses(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.retain("#", model.Limits{MaxMessages: 100})
		ts.subscribe("news", model.Limits{MaxMessages: 10, Overflow: model.OverflowDropNewest})
		p := ts.connect("r1", 1)
		for _, step := range []struct {
			address string
			stored  uint64
		}{{"news", 110}, {"news", 110}, {"other", 10}} {
			p.publishN(step.address, bodySet{count: 500, size: 10})
			time.Sleep(5 * time.Second)
			ts.wait()
			if stored := ts.feedOf("news").Stored.Messages; stored != step.stored {
				t.Fatalf("%d messages are stored after publishing to %s, want %d", stored, step.address, step.stored)
			}
		}
	})
}

// Messages that max-age drops are trimmed without any publisher or consumer.
func TestMessagesDroppedByMaxAgeAreTrimmedWhileIdle(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("news", model.Limits{MaxAgeMS: 60_000})
		p := ts.connect("r1", 1)
		p.publishN("news", bodySet{count: 500, size: 1000})
		time.Sleep(2 * time.Minute)
		ts.wait()
		if stored := ts.feedOf("news").Stored; stored.Messages != 0 {
			t.Fatalf("%v is stored, want nothing", stored)
		}
	})
}

// A leader can lose its leadership between an acknowledgement and the sweep that would delete the message. Its successor must find
// that message without any further traffic.
func TestG14NewLeaderTrimsWhatItsPredecessorLeft(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		ts.subscribe("empty", model.Limits{})
		sub := ts.subscribe("news", model.Limits{})
		publisher, consumer := ts.connect("r1", 1), ts.connect("r2", 1)
		consumer.attach(attachment{sub: sub, gen: 1, credit: 10})
		publisher.publishN("news", bodySet{count: 10, size: 100})
		consumer.accept(onLink{sub: sub, gen: 1}, consumer.deliveries()...)
		ts.sleep(disk.TrimDelay / 2)
		if pending := ts.pending(sub); len(pending) > 0 {
			t.Fatalf("the messages %v have not been acknowledged", pending)
		}

		ts.restart()
		want := []uint64{ts.feedOf("news").ID}
		if got := ts.machine.NonEmptyFeedIDs(); !slices.Equal(got, want) {
			t.Fatalf("after the failover, the non-empty feeds are %v, want %v", got, want)
		}
		ts.sleep(2 * disk.TrimDelay)
		if stored := ts.feedOf("news").Stored; stored.Messages != 0 {
			t.Errorf("the new leader still stores %d acknowledged messages", stored.Messages)
		}
	})
}

// fakeMeta implements Config.Meta.
type fakeMeta struct {
	mu   sync.Mutex
	dead []*pb.RouterIncarnation
	idle []uint64 // from the last ReportIdleRequest
}

func (g *fakeMeta) CallLeader(_ context.Context, _ uint32, req proto.Message) (proto.Message, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch req := req.(type) {
	case *pb.ReportIdleRequest:
		g.idle = req.Subs
		return nil, nil
	case *pb.FindDeadRoutersRequest:
		return &pb.FindDeadRoutersResponse{Dead: slices.DeleteFunc(slices.Clone(req.Routers), func(i *pb.RouterIncarnation) bool {
			return !slices.ContainsFunc(g.dead, func(dead *pb.RouterIncarnation) bool { return proto.Equal(dead, i) })
		})}, nil
	}
	return nil, rpc.Unsupported(req)
}

// Stats need a quorum to confirm the leader, and omit unknown subscriptions.
func TestStatsDescribeKnownSubscriptionsAndNeedAQuorum(t *testing.T) {
	withShard(t, nil, func(t *testing.T, ts *testShard) {
		sub := ts.subscribe("news", model.Limits{MaxMessages: 48, MaxInFlight: 4})
		ts.subscribe("other", model.Limits{})
		p, c := ts.connect("r1", 1), ts.connect("r2", 1)
		c.attach(attachment{sub: sub, gen: 3, credit: 2})
		p.publishN("news", bodySet{count: 60, size: 100})
		d := c.deliveries()
		c.accept(onLink{sub: sub, gen: 3}, d[0])
		c.outcome(onLink{sub: sub, gen: 3}, rpc.Rejected, 0, d[1])
		time.Sleep(30 * time.Second)
		out := new(pb.StatsResponse)
		ts.request(&pb.StatsRequest{}, out)
		if len(out.Stats) != 2 {
			t.Fatalf("unexpected stats %+v", out)
		}
		s := out.Stats[0]
		if s.Messages != 48 || s.Enqueued != 60 || s.Acknowledged != 1 || s.Dropped != 11 || s.Causes["max-messages"] != 10 ||
			s.Causes["rejected"] != 1 || s.OldestAgeMs != 30_000 || s.InFlight != 0 || s.Router != "r2" || s.LastSeq != 60 || s.Floor != 12 {
			t.Errorf("unexpected stats %+v", s)
		}
		if s.PinnedBytes != 48*164 {
			t.Errorf("got %d pinned bytes, want those of 48 messages", s.PinnedBytes)
		}
		ts.raft.set(func(f *fakeRaft) { f.verify = errors.New("no quorum") })
		if err := ts.tryRequest(&pb.StatsRequest{Subs: []uint64{sub}}, nil); err == nil {
			t.Error("got stats from a leader without quorum")
		} else if _, ok := err.(*rpc.UnavailableError); !ok {
			t.Errorf("%v", err)
		}
		ts.raft.set(func(f *fakeRaft) { f.verify = nil })
		ts.request(&pb.StatsRequest{Subs: []uint64{sub, 99}}, out)
		if got := fmt.Sprint(len(out.Stats)); got != "1" {
			t.Errorf("got stats for %s subscriptions, want 1", got)
		}
	})
}
