package rpc

import "testing"

func TestPartitionLoss(t *testing.T) {
	unreported, partly, reported := PartitionLoss{PendingNodes: 2}, PartitionLoss{UpperBound: 5, PendingNodes: 1}, PartitionLoss{UpperBound: 5}
	for _, order := range [][]PartitionLoss{{unreported, partly, reported}, {reported, partly, unreported},
		{partly, unreported, reported}} {
		var m PartitionLoss
		if m = order[0].Latest(order[1]).Latest(order[2]); m != reported {
			t.Errorf("Latest of %v = %v", order, m)
		}
	}
	for _, test := range []struct {
		now, acked PartitionLoss
		exceeds    bool
	}{
		{PartitionLoss{}, PartitionLoss{}, false}, {unreported, PartitionLoss{}, true}, {partly, unreported, true},
		{reported, partly, false}, {PartitionLoss{UpperBound: 6}, reported, true},
		{PartitionLoss{}, unreported, false},
	} {
		if got := test.now.Exceeds(test.acked); got != test.exceeds {
			t.Errorf("%v.Exceeds(%v) = %v", test.now, test.acked, got)
		}
	}
	if m := unreported.Max(reported); m != (PartitionLoss{UpperBound: 5, PendingNodes: 2}) {
		t.Errorf("Max = %v", m)
	}
}
