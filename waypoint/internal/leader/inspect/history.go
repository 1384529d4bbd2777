package inspect

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

const (
	HistoryInterval = 10 * time.Second
	historyLength   = time.Hour
	// maxHistories bounds how many subscriptions of a shard are sampled, which limits the memory to about 3 MiB.
	maxHistories = 200
)

// History records the backlog sizes of a shard's subscriptions over the last hour, for charts. The samples are in the leader's
// memory, so a new leader starts without any. If the shard has more than maxHistories subscriptions, History prefers the
// subscriptions whose samples were read most recently, and then the largest backlogs. It is safe for concurrent use.
type History struct {
	mu      sync.Mutex
	samples map[uint64][]backlogSample // by subscription, oldest first
	readAt  map[uint64]time.Time       // the time of the last Read, for at most maxHistories/2 subscriptions
}

type backlogSample struct {
	at time.Time
	shard.Totals
}

// Candidates returns the sorted subscriptions that Sample must visit, because they have changed, have samples, or were read. It
// takes ownership of changed.
func (h *History) Candidates(changed []uint64) []uint64 {
	h.mu.Lock()
	subs := slices.AppendSeq(changed, maps.Keys(h.samples))
	subs = slices.AppendSeq(subs, maps.Keys(h.readAt))
	h.mu.Unlock()
	slices.Sort(subs)
	return slices.Compact(subs)
}

// Sample adds a sample for every backlog that the given iterator yields. Only maxHistories subscriptions are kept, and the
// samples of all other subscriptions are discarded.
func (h *History) Sample(each func(func(sub uint64, backlog shard.Totals)), now time.Time) {
	h.mu.Lock()
	maps.DeleteFunc(h.readAt, func(_ uint64, at time.Time) bool { return now.Sub(at) > historyLength })
	watched := maps.Clone(h.readAt)
	h.mu.Unlock()

	type candidate struct {
		sub, rank uint64
		backlog   shard.Totals
	}
	// best collects the highest-ranked candidates. To save work, it is sorted and truncated only after every maxHistories
	// additions. From the first sort on, a candidate must outrank best[maxHistories-1] to be added.
	var best []candidate
	trim := func() {
		slices.SortFunc(best, func(a, b candidate) int { return cmp.Or(cmp.Compare(b.rank, a.rank), cmp.Compare(a.sub, b.sub)) })
		best = best[:min(len(best), maxHistories)]
	}
	each(func(sub uint64, backlog shard.Totals) {
		c := candidate{sub, backlog.Messages, backlog}
		if _, ok := watched[sub]; ok {
			c.rank = ^uint64(0)
		}
		if len(best) >= maxHistories && c.rank <= best[maxHistories-1].rank {
			return
		}
		best = append(best, c)
		if len(best)%maxHistories == 0 {
			trim()
		}
	})
	trim()

	h.mu.Lock()
	defer h.mu.Unlock()
	samples := make(map[uint64][]backlogSample, len(best))
	for _, c := range best {
		recent := slices.DeleteFunc(h.samples[c.sub], func(s backlogSample) bool { return now.Sub(s.at) >= historyLength })
		samples[c.sub] = append(recent, backlogSample{now, c.backlog})
	}
	h.samples = samples
}

// Read returns the samples of a subscription, and makes later calls to Sample prefer that subscription.
func (h *History) Read(sub uint64, now time.Time) (out []*pb.BacklogSample) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.readAt == nil {
		h.readAt = map[uint64]time.Time{}
	}
	h.readAt[sub] = now
	if len(h.readAt) > maxHistories/2 {
		delete(h.readAt, slices.MinFunc(slices.Collect(maps.Keys(h.readAt)), func(a, b uint64) int {
			return h.readAt[a].Compare(h.readAt[b])
		}))
	}
	for _, s := range h.samples[sub] {
		out = append(out, &pb.BacklogSample{AgeMs: uint64(now.Sub(s.at).Milliseconds()), Messages: s.Messages, Bytes: s.Bytes})
	}
	return out
}
