package ingest

import (
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// However many subscriptions a feed has, a message visits only those that would refuse first.
func TestOnlyTheTightestQuotasDecide(t *testing.T) {
	var all []quota
	add := func(limits model.Limits, backlog shard.Totals) {
		all = append(all, quota{cur: &shard.Cursor{Sub: uint64(len(all) + 1), Limits: limits}, backlog: backlog})
	}
	add(model.Limits{MaxMessages: 100}, shard.Totals{Messages: 99}) // room for the fewest messages
	add(model.Limits{MaxBytes: 1000}, shard.Totals{Bytes: 990})     // room for the fewest bytes
	add(model.Limits{MaxMessages: 10}, shard.Totals{})              // the lowest max-messages
	add(model.Limits{MaxBytes: 100}, shard.Totals{})                // the lowest max-bytes
	for range 20 {
		add(model.Limits{MaxMessages: 50, MaxBytes: 500}, shard.Totals{Messages: 5, Bytes: 50})
	}
	tight, slack := splitQuotas(all)
	var subs []uint64
	for _, q := range tight {
		subs = append(subs, q.cur.Sub)
	}
	if !slices.Equal(subs, []uint64{1, 2, 3, 4}) || len(slack) != 20 {
		t.Errorf("got the tight quotas %v and %d others, want 1 to 4 and 20", subs, len(slack))
	}
}
