package priority

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/leader/message"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// The lanes jump in both directions, and buffers are released, also while a search is running.
func TestFinderAgreesWithANaiveSearch(t *testing.T) {
	random := testenv.Rand(1)
	all := make([]message.Message, 5000)
	b := Backlog{End: uint64(len(all)), Recent: new(message.NewRecent(0))}
	cache := message.NewCache(1 << 30)
	for i := range all {
		// High priorities are rare.
		all[i] = message.Message{Seq: uint64(i + 1), Priority: shard.PriorityOf(uint8(random.ExpFloat64())), Group: random.Uint64N(5) / 4}
		cache.Push(b.Recent, all[i])
	}
	var f Finder
	var after [shard.NumPriorities]uint64
	var running *Search
	for range 20_000 {
		p := shard.PriorityOf(uint8(random.IntN(shard.NumPriorities)))
		at := &after[p.Level()]
		switch roll := random.IntN(200); {
		case roll < 2:
			*at = random.Uint64N(b.End)
		case roll < 3:
			f.Release()
		case roll < 20 && running != nil:
			running.readCache(b.Recent)
			f.Finish(running, time.Now())
			running = nil
		}
		var got, want uint64
		if m, atEnd := f.Next(p, *at, b); m != nil {
			got = m.Seq
		} else if !atEnd {
			if s, _ := f.Begin(p, b, time.Now()); s != nil {
				running = s
			}
			continue
		}
		for i := *at; i < b.End && want == 0; i++ {
			if all[i].Priority == p && all[i].Group == 0 {
				want = all[i].Seq
			}
		}
		if got != want || len(f.levels[p.Level()].found) > maxFound {
			t.Fatalf("priority %d after %d: got %d, want %d; %d bytes are buffered", p.Level(), *at, got, want, f.Bytes())
		}
		*at = max(*at, got)
	}
}

func TestG14PublishersCannotKeepAFinderSearching(t *testing.T) {
	uncached := func(end uint64) Backlog { return Backlog{End: end, Recent: new(message.NewRecent(end))} }
	var f Finder
	now := time.Now()
	s, _ := f.Begin(shard.MaxPriority, uncached(10), now)
	s.through = s.end
	f.Finish(s, now)
	if _, wait := f.Begin(shard.MaxPriority, uncached(20), now); wait {
		t.Error("a second search is needed before the first delivery")
	}
	f.Sent()
	if _, wait := f.Begin(shard.MaxPriority, uncached(20), now); !wait {
		t.Error("the new messages are not searched after the delivery")
	}
}
