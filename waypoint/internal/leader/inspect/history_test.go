package inspect

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// With too many subscriptions, the history covers the largest backlogs and those that an operator has looked at.
func TestBacklogHistoryIsBounded(t *testing.T) {
	const subs = 5 * maxHistories
	var h History
	now := time.Now()
	sample := func() {
		now = now.Add(HistoryInterval)
		h.Sample(func(visit func(uint64, shard.Totals)) {
			for i := range uint64(subs) {
				sub := i*7%subs + 1 // in no particular order
				visit(sub, shard.Totals{Messages: sub})
			}
		}, now)
	}
	sample()
	if len(h.samples) != maxHistories || h.samples[subs-maxHistories+1] == nil || h.Read(1, now) != nil {
		t.Fatalf("got %d histories, want those of the %d largest backlogs", len(h.samples), maxHistories)
	}
	sample()
	sample()
	if got := h.Read(1, now); len(got) != 2 || got[0].AgeMs != 10_000 || got[1].Messages != 1 {
		t.Errorf("a small backlog has the history %v after it was read", got)
	}
	for sub := range uint64(subs / 2) {
		h.Read(sub, now)
	}
	for range historyLength / HistoryInterval {
		sample()
	}
	if len(h.samples) != maxHistories || len(h.samples[subs]) != 360 {
		t.Errorf("got %d histories, and %d samples of the largest backlog", len(h.samples), len(h.samples[subs]))
	}
	if sample(); len(h.readAt) != 0 {
		t.Errorf("%d subscriptions are still preferred an hour after they were read", len(h.readAt))
	}
}
