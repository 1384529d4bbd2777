package alarm

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestEventNamesTheLimitThatIsNearer(t *testing.T) {
	backlog := shard.Totals{Messages: 5, Bytes: 900}
	a := &Alarms{cfg: Config{Counted: func(*shard.Cursor) (shard.Totals, bool) { return backlog, true }}}
	for limits, want := range map[model.Limits]string{
		{MaxMessages: 10}:                 "max-messages 5/10",
		{MaxBytes: 1000}:                  "max-bytes 900/1000",
		{MaxMessages: 10, MaxBytes: 1000}: "max-bytes 900/1000",
		{MaxMessages: 5, MaxBytes: 1000}:  "max-messages 5/5",
	} {
		name, limit, used := a.nearestLimit(&shard.Cursor{Limits: limits})
		if got := fmt.Sprintf("%s %d/%d", name, used, limit); got != want {
			t.Errorf("%+v: got %s, want %s", limits, got, want)
		}
	}
}

func TestEventNamesTheLimitThatDroppedAlthoughTheBacklogHasDrained(t *testing.T) {
	a := &Alarms{
		cfg:     Config{Counted: func(*shard.Cursor) (shard.Totals, bool) { return shard.Totals{}, true }},
		dropped: map[uint64]map[model.Cause]uint64{1: {model.CauseMaxBytes: 3}},
	}
	cur := &shard.Cursor{Sub: 1, Limits: model.Limits{MaxMessages: 10, MaxBytes: 1000}}
	if name, _, _ := a.nearestLimit(cur); name != "max-bytes" {
		t.Errorf("got %s, want max-bytes", name)
	}
}
