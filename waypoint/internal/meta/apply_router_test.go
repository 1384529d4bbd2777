package meta

import (
	"math"
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A router that reports unknown losses under ever new incarnations does not grow a subscription's record.
func TestUnknownLossesOfOneRouterAreBounded(t *testing.T) {
	for _, reopen := range []bool{false, true} {
		var s Subscription
		for i := range uint64(100) {
			s.Losses = addLoss(s.Losses, routerID{"edge", 100 - i}, 1, false, reopen)
		}
		if len(s.Losses) > maxUnknownPerRouter || s.loss().UpperBound != 100 {
			t.Errorf("reopen=%t: %d entries with %d messages", reopen, len(s.Losses), s.loss().UpperBound)
		}
	}
}

// A false report cannot erase a reported loss by making the total overflow.
func TestReportedLossNeverShrinks(t *testing.T) {
	l := newLog(t)
	id := l.active("orders", "a")
	for _, messages := range []uint64{7, math.MaxUint64 - 6} {
		l.want(&pb.MetaReportLoss{Router: "edge", Incarnation: 1, Counts: []*pb.AddressCount{{Address: "a", Messages: messages}}}, codeOK)
	}
	if got := l.sub(id).loss().UpperBound; got < 7 {
		t.Errorf("the loss is %d, want at least 7", got)
	}
}

func TestG02PartitionLossReachesPatterns(t *testing.T) {
	l := newLog(t)
	want := map[uint64]uint64{l.active("all", "a.#"): 7, l.active("children", "a.*"): 3, l.active("other", "b.#"): 0}
	want[l.active("list", "a.x,a.x.#")] = 5 // a.x matches twice, and counts once
	l.want(&pb.MetaReportLoss{Router: "edge", Incarnation: 1, Counts: []*pb.AddressCount{
		{Address: "a.x", Messages: 1}, {Address: "a.y", Messages: 2}, {Address: "a.x.y", Messages: 4},
	}}, codeOK)
	for id, n := range want {
		if s := l.sub(id); s.loss().UpperBound != n {
			t.Errorf("%s: got a loss of %+v, want at most %d", s.Address, s.loss(), n)
		}
	}
}
