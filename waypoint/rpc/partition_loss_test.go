package rpc

import "testing"

func TestMissed(t *testing.T) {
	cutOff, partly, back := PartitionLoss{Unknown: 2}, PartitionLoss{AtMost: 5, Unknown: 1}, PartitionLoss{AtMost: 5}
	for _, order := range [][]PartitionLoss{{cutOff, partly, back}, {back, partly, cutOff}, {partly, cutOff, back}} {
		var m PartitionLoss
		if m = order[0].Latest(order[1]).Latest(order[2]); m != back {
			t.Errorf("of %v the latest is %v", order, m)
		}
	}
	for _, test := range []struct {
		now, heard PartitionLoss
		beyond     bool
	}{
		{PartitionLoss{}, PartitionLoss{}, false}, {cutOff, PartitionLoss{}, true}, {partly, cutOff, true}, {back, partly, false}, {PartitionLoss{AtMost: 6}, back, true},
		{PartitionLoss{}, cutOff, false},
	} {
		if got := test.now.Exceeds(test.heard); got != test.beyond {
			t.Errorf("%v is news to who has heard %v: %v", test.now, test.heard, got)
		}
	}
	if m := cutOff.Max(back); m != (PartitionLoss{AtMost: 5, Unknown: 2}) {
		t.Errorf("joined: %v", m)
	}
}
