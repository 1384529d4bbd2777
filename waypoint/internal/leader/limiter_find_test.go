package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Searches for random targets in a feed with sparse seqs, in the cache and on disk, compared with a linear scan.
func TestFinderAgreesWithALinearScan(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 100 * message.Overhead }, func(t *testing.T, ts *testShard) {
		rnd := testenv.Rand(6)
		ts.subscribe("news", model.Limits{})
		ts.subscribe("noise", model.Limits{})
		p := ts.connect("r1", 1)
		for range 60 {
			p.publishN("noise", bodySet{count: rnd.IntN(30), size: 10})
			p.publishN("news", bodySet{count: rnd.IntN(20), size: rnd.IntN(200)})
			time.Sleep(time.Duration(rnd.IntN(100)) * time.Millisecond)
		}
		feed := ts.feedOf("news")
		var all []message.Message
		walk, err := ts.machine.Messages(feed.ID, 0)
		if err != nil {
			t.Fatal(err)
		}
		for walk.Next() {
			m := walk.Message()
			all = append(all, message.Message{Seq: m.Seq, Time: m.Time, Before: m.Before, After: m.After})
		}
		if err := walk.Close(); err != nil {
			t.Fatal(err)
		}
		done := make(chan struct{})
		ts.onLoop(func(s *leaderState) {
			defer close(done)
			for range 3000 {
				from := all[rnd.IntN(len(all))]
				x := shard.Range{From: from.Seq - uint64(rnd.IntN(2)), Through: feed.Head.Seq,
					Before: from.Before, After: feed.Head.Totals}
				to := all[rnd.IntN(len(all))]
				g := [...]message.Target{{Messages: to.After.Messages}, {Bytes: to.After.Bytes - 1},
					{StoredAfter: to.Time - 1}, {SeqAbove: to.Seq},
					{Messages: to.After.Messages, Bytes: from.After.Bytes + 3000}}[rnd.IntN(5)]
				f := &message.Finder{Machine: s.machine, Log: s.log,
					Cache: new(message.SearchCache), Feed: feed.ID, Applied: feed.Head.Seq}
				if rnd.IntN(2) == 0 {
					f.Recent = s.feeds.recent(feed.ID)
				}
				got, ok := f.First(x, g)
				want, found := message.Message{}, false
				for i := range all {
					if all[i].Seq >= x.From && g.ReachedBy(&all[i]) {
						want, found = all[i], true
						break
					}
				}
				if ok != found || got.Seq != want.Seq || got.Before != want.Before || got.After != want.After {
					t.Errorf("from %d, target %+v: got %+v (%v), want %+v (%v)", x.From, g, got, ok, want, found)
					return
				}
			}
		})
		<-done
	})
}
