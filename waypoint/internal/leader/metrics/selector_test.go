package metrics

import (
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// A bounded number of subscriptions get their own series: the fullest, the soonest to reach a limit, those that pin
// the most, those with the oldest messages, and those that have lost messages last.
func TestRankTop(t *testing.T) {
	var all []backlog
	for i := range uint64(10_000) {
		b := backlog{pinned: 1000}
		b.Sub = i
		b.Limits = model.Limits{MaxMessages: 1000, MaxBytes: 1 << 20}
		b.Backlog = shard.Totals{Messages: i % 100, Bytes: 1000 * (i % 100)}
		all = append(all, b)
	}
	all[1017].Backlog.Messages = 900
	all[1018].Backlog.Bytes = 1 << 20
	all[1019].pinned = 1 << 30 // with a backlog of only 19 messages
	all[1020].Limits, all[1020].Backlog = model.Limits{}, shard.Totals{Messages: 1 << 40, Bytes: 1 << 50}
	all[1020].pinned = 1 << 50
	all[1021].approaching, all[1021].timeToLimit = true, time.Hour
	all[1022].oldestAge = time.Hour
	all[1023].lastLoss = 1
	got := chosenIDs(all)
	if len(got) != MaxSubscriptionSeries {
		t.Errorf("%d subscriptions were chosen, want %d", len(got), MaxSubscriptionSeries)
	}
	for i := uint64(1017); i <= 1023; i++ {
		if !slices.Contains(got, i) {
			t.Errorf("subscription %d was not chosen", i)
		}
	}
	few := chosenIDs(all[:3])
	if len(few) != 3 || len(rankTop(nil)) != 0 {
		t.Errorf("chose %v of three subscriptions, want all", few)
	}
	if !slices.Equal(chosenIDs(slices.Clone(all)), got) {
		t.Error("the choice is not deterministic")
	}
}

func chosenIDs(all []backlog) (subs []uint64) {
	for _, b := range rankTop(all) {
		subs = append(subs, b.Sub)
	}
	return subs
}
