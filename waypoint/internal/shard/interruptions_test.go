package shard

import "testing"

// Each interruption raises the count of every position that it covers, and none lowers a count, also when the list is
// full.
func TestInterruptionsOnlyRaiseCounts(t *testing.T) {
	const floor, last = 5, 60
	var l interruptions
	for i := range uint64(200) {
		through := i * 7 % last
		var before [last]uint32
		for seq := range uint64(last) {
			before[seq] = l.count(seq)
		}
		l = l.add(through, floor)
		for seq := uint64(floor + 1); seq < last; seq++ {
			if got := l.count(seq); got < before[seq] || (seq <= through && got == before[seq]) {
				t.Fatalf("after an interruption through %d, position %d went from %d to %d", through, seq, before[seq], got)
			}
		}
	}
	if len(l) != maxInterruptions {
		t.Errorf("%d entries, want %d", len(l), maxInterruptions)
	}
	if l = l.add(last+1, last); len(l) != 1 || l.count(last+1) != 1 || l.count(last+2) != 0 {
		t.Errorf("entries at or below the floor remain: %v", l)
	}
}
