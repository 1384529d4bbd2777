package endpoint

import "testing"

// The more urgent senders go first, and the others go on.
func TestReadyByUrgency(t *testing.T) {
	var r readyRing
	senders := []*Sender{{urgency: PriorityLow}, {urgency: PriorityLow}, {urgency: PriorityNormal}, {urgency: PriorityHigh}}
	for _, s := range senders {
		r.push(s)
	}
	const turns = 10 * share
	n := map[*Sender]int{}
	for range turns {
		s := r.pop()
		n[s]++
		r.push(s)
	}
	want := []int{turns / share / 2, turns / share / 2, turns / share, turns - 2*turns/share}
	for i, s := range senders {
		if n[s] != want[i] {
			t.Errorf("sender %d had %d turns of %d, want %d", i, n[s], turns, want[i])
		}
	}
	if r.len() != len(senders) {
		t.Errorf("%d are there", r.len())
	}
}
