package subscription

import (
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/admin"
)

func TestBacklogInAMissingShardDoesNotLookEmpty(t *testing.T) {
	s := admin.Subscription{Name: "jobs", Shard: 4, Error: "timeout", BlockedReasons: []admin.BlockedReason{{Reason: "no-quorum"}}}
	all := []admin.Subscription{s, s}
	var out strings.Builder
	printSubscriptions(&out, all, math.MaxInt)
	printQueues(&out, all, math.MaxInt)
	if cells := strings.Fields(out.String()); slices.Contains(cells, "0") || slices.Contains(cells, "0B") {
		t.Errorf("the tables have statistics:\n%s", &out)
	}
	warnOfMissingShards(&out, all)
	if n := strings.Count(out.String(), "shard 4 does not respond"); n != 1 {
		t.Errorf("the shard is named %d times, want once", n)
	}
}
