package meta

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func TestG06DeletedSubscriptionKeepsItsOverflowUnlessItRejects(t *testing.T) {
	for overflow, want := range map[model.Overflow]model.Overflow{
		model.OverflowDropOldest: model.OverflowDropOldest,
		model.OverflowDropNewest: model.OverflowDropNewest,
		model.OverflowSuspend:    model.OverflowSuspend,
		model.OverflowReject:     model.OverflowDropOldest,
	} {
		s := &Subscription{Identity: new(pb.Identity)}
		s.State = Deleted
		s.Limits.Overflow = overflow
		if got := rpc.Limits(cursorLimits(s).Limits).Overflow; got != want {
			t.Errorf("%v: the deleted cursor has the overflow %v, want %v", overflow, got, want)
		}
	}
}
