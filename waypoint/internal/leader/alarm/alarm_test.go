package alarm

import (
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/model"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestEventNamesTheLimitThatIsNearer(t *testing.T) {
	backlog := shard.Totals{Messages: 5, Bytes: 900}
	for limits, want := range map[model.Limits]string{
		{MaxMessages: 10}:                 "max-messages 5/10",
		{MaxBytes: 1000}:                  "max-bytes 900/1000",
		{MaxMessages: 10, MaxBytes: 1000}: "max-bytes 900/1000",
		{MaxMessages: 5, MaxBytes: 1000}:  "max-messages 5/5",
	} {
		name, limit, used := nearestLimit(&shard.Cursor{Limits: limits, Backlog: backlog})
		if got := fmt.Sprintf("%s %d/%d", name, used, limit); got != want {
			t.Errorf("%+v: got %s, want %s", limits, got, want)
		}
	}
}
