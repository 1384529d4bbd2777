package meta

import "testing"

// A router that reports unknown losses under ever new incarnations does not grow a subscription's record.
func TestUnknownLossesOfOneRouterAreBounded(t *testing.T) {
	for _, reopen := range []bool{false, true} {
		var s Subscription
		for i := range uint64(100) {
			s.Losses = addLoss(s.Losses, routerID{"edge", 100 - i}, 1, false, reopen)
		}
		if len(s.Losses) > maxUnknownPerRouter || s.loss().AtMost != 100 {
			t.Errorf("reopen=%t: %d entries with %d messages", reopen, len(s.Losses), s.loss().AtMost)
		}
	}
}
