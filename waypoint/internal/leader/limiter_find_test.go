package leader

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// Searches for random targets in a topic with sparse seqs, in the cache and on disk, compared with a linear scan.
func TestFinderAgainstScan(t *testing.T) {
	withShard(t, func(c *Config) { c.CacheBytes = 100 * messageOverhead }, func(t *testing.T, ts *testShard) {
		rnd := testenv.Rand(6)
		ts.subscribe("news", model.Limits{})
		ts.subscribe("noise", model.Limits{})
		p := ts.connect("r1", 1)
		for range 60 {
			p.publishN("noise", rnd.IntN(30), 10)
			p.publishN("news", rnd.IntN(20), rnd.IntN(200))
			time.Sleep(time.Duration(rnd.IntN(100)) * time.Millisecond)
		}
		topic := ts.topicOf("news")
		var all []message
		walk, err := ts.machine.Messages(topic.ID, 0)
		if err != nil {
			t.Fatal(err)
		}
		for walk.Next() {
			m := walk.Message()
			all = append(all, message{seq: m.Seq, time: m.Time, before: m.Before, after: m.After})
		}
		if err := walk.Close(); err != nil {
			t.Fatal(err)
		}
		done := make(chan struct{})
		ts.onLoop(func(s *leaderState) {
			defer close(done)
			for range 3000 {
				from := all[rnd.IntN(len(all))]
				x := shard.Range{From: from.seq - uint64(rnd.IntN(2)), Through: topic.Head.Seq,
					Before: from.before, After: topic.Head.Totals}
				to := all[rnd.IntN(len(all))]
				g := [...]target{{messages: to.after.Messages}, {bytes: to.after.Bytes - 1}, {storedAfter: to.time - 1}, {seqAbove: to.seq},
					{messages: to.after.Messages, bytes: from.after.Bytes + 3000}}[rnd.IntN(5)]
				f := &finder{machine: s.machine, log: s.log, cache: new(searchCache), topic: topic.ID, applied: topic.Head.Seq}
				if rnd.IntN(2) == 0 {
					f.recent = s.topics.recent(topic.ID)
				}
				got, ok := f.first(x, g)
				want, found := message{}, false
				for i := range all {
					if all[i].seq >= x.From && g.reachedBy(&all[i]) {
						want, found = all[i], true
						break
					}
				}
				if ok != found || got.seq != want.seq || got.before != want.before || got.after != want.after {
					t.Errorf("from %d, target %+v: got %+v (%v), want %+v (%v)", x.From, g, got, ok, want, found)
					return
				}
			}
		})
		<-done
	})
}
