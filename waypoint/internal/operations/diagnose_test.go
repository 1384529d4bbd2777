package operations

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestAFullBacklogMentionsSizeOnlyForALimitInBytes(t *testing.T) {
	for limit, want := range map[string]bool{"max-messages": false, "max-bytes": true} {
		text := stallText(new(pb.SubscriptionInfo), &pb.Stall{Reason: rpc.StallFull, Detail: limit, Count: 2, Limit: 2})
		if strings.Contains(text, "average size") != want {
			t.Errorf("%s: %s", limit, text)
		}
	}
}
