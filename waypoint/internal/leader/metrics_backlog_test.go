package leader

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// A bounded number of subscriptions get their own series: the fullest, the soonest to reach a limit, and those that pin
// the most.
func TestRankTop(t *testing.T) {
	var all []backlog
	for i := range uint64(10_000) {
		b := backlog{pinned: 1000}
		b.Sub = i
		b.Limits = model.Limits{MaxMessages: 1000, MaxBytes: 1 << 20}
		b.Backlog = shard.Totals{Messages: i % 100, Bytes: 1000 * (i % 100)}
		all = append(all, b)
	}
	all[17].Backlog.Messages = 900
	all[18].Backlog.Bytes = 1 << 20
	all[19].pinned = 1 << 30 // with a backlog of only 19 messages
	all[20].Limits, all[20].Backlog = model.Limits{}, shard.Totals{Messages: 1 << 40, Bytes: 1 << 50}
	all[20].pinned = 1 << 50
	all[21].approaching, all[21].timeToLimit = true, time.Hour
	got := rankTop(all)
	if len(got) > 3*topSubscriptions {
		t.Errorf("%d subscriptions were chosen, above the bound", len(got))
	}
	for _, i := range []int{17, 18, 19, 20, 21} {
		if !got[i] {
			t.Errorf("subscription %d was not chosen", i)
		}
	}
	few := rankTop(all[:3])
	if len(few) != 3 || len(rankTop(nil)) != 0 {
		t.Errorf("chose %v of three subscriptions, want all", few)
	}
	again := rankTop(slices.Clone(all))
	if fmt.Sprint(again) != fmt.Sprint(got) {
		t.Error("the choice is not deterministic")
	}
}
